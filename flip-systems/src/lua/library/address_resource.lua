-- An address as a resource of `resource_group`.


local daemon = (flip :: any).group

-- The addresses of an item. The daemon has read them from the config, and adds them all at once.
local function new(): any
  return {
    is_address = true,
    state = function(is_probe: boolean): (string, string?)
      local are_present = daemon.addresses("look")
      -- Without a node, as in `flip hook run` and in the guard, no hook adds or removes them.
      if are_present == nil then
        are_present = not is_probe
      end
      return if are_present then "running" else "stopped", "the address is missing"
    end,
    start = function()
      if daemon.addresses("add") == nil then
        flip.log.info("skipping the address, which only the daemon adds")
      end
    end,
    stop = function() daemon.addresses("remove") end,
    -- A cloud's route may be gone although the address is here.
    confirm = function() daemon.addresses("add") end,
  }
end

local function name_of(spec: Settings): string
  local first: any = spec.ip
  while type(first) == "table" do
    first = first.ip or first[1]
  end
  return string.match(tostring(first), "^[^/@]*") :: string
end

return { keys = { "ip", "interface" }, new = new, name_of = name_of }
