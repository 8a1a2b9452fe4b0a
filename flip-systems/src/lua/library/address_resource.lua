-- An address as a resource of `resource_group`.

local ip_range = require("@flip/ip_range")

local daemon = (flip :: any).group

-- The addresses of an item of `services`. The daemon has read them from the config, and adds them all at once.
local function new_real(): any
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

-- The scripts `systemd` and `ocf` add their addresses themselves.
local function new_scripted(spec: Settings): any
  local parts = string.split(tostring(spec.ip), "@")
  local address, interface = parts[1], parts[2] or spec.interface or "auto"
  if not ip_range.canonical((string.gsub(address, "/%d+$", ""))) then
    error("`ip` must be an address such as 10.0.0.50, 10.0.0.50/24 or 10.0.0.50/24@eth0", 0)
  end

  local function check_link()
    local problem = flip.ip.link_problem(address, interface)
    if problem then
      error(problem, 0)
    end
  end

  return {
    is_address = true,
    state = function(_: boolean): (string, string?)
      if not flip.ip.has(address, interface) then
        return "stopped", `{address} is missing`
      end
      local problem = flip.ip.link_problem(address, interface)
      return if problem then "failed" else "running", problem
    end,
    preflight = function(lacks: string)
      -- An earlier resource, such as a VPN, may create the link.
      if lacks ~= "anything" then
        check_link()
      end
    end,
    start = function()
      check_link()
      flip.ip.add(address, interface)
    end,
    stop = function() flip.ip.del(address, interface) end,
    announce = function() flip.ip.announce(address, interface) end,
  }
end

local function new(spec: Settings, context: any): any
  return if context.is_services then new_real() else new_scripted(spec)
end

local function name_of(spec: Settings): string
  local first: any = spec.ip
  while type(first) == "table" do
    first = first.ip or first[1]
  end
  return string.match(tostring(first), "^[^/@]*") :: string
end

return { keys = { "ip", "interface" }, new = new, name_of = name_of }
