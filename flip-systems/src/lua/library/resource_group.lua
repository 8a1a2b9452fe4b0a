-- The hooks of the scripts `systemd` and `ocf`. An item is a group of resources: units, OCF agents and addresses. They
-- start in order and stop in reverse, because each may depend on those before it.

local ip_range = require("@flip/ip_range")
local ocf_agent = require("@flip/ocf_agent")
local systemd_unit = require("@flip/systemd_unit")

-- "failed" is all that is neither running nor cleanly stopped.
type State = "running" | "stopped" | "failed"
-- What a standby lacks of the resources before this one.
type Lack = "nothing" | "addresses" | "anything"
-- The functions raise an error if they fail.
type Resource = {
  is_address: boolean,
  -- A probe is a question about a resource that need not be running.
  state: (is_probe: boolean) -> (State, string?),
  start: () -> (),
  stop: () -> (),
  preflight: ((lacks: Lack) -> ())?,
  announce: (() -> ())?,
}

local function new_address(spec: Settings, _: any, config: Settings): Resource
  local parts = string.split(tostring(spec.ip), "@")
  local address, interface = parts[1], parts[2] or config.interface or "auto"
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
    state = function(_: boolean): (State, string?)
      if not flip.ip.has(address, interface) then
        return "stopped", `{address} is missing`
      end
      local problem = flip.ip.link_problem(address, interface)
      return if problem then "failed" else "running", problem
    end,
    preflight = function(lacks: Lack)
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

-- The first of the keys of each kind selects it.
local KINDS: { any } = { ocf_agent, systemd_unit, { keys = { "ip" }, new = new_address } }

local function new_resource(spec: any, name: string, config: Settings): Resource
  for _, kind in KINDS do
    if type(spec) ~= "table" or spec[kind.keys[1]] == nil then
      continue
    end

    for key in spec :: Settings do
      if not table.find(kind.keys, key) then
        error(`unknown key \`{key}\`; expected {table.concat(kind.keys, ", ")}`, 0)
      end
    end
    return kind.new(spec, name, config)
  end
  error("expected a resource with one of the keys `agent`, `unit` and `ip`", 0)
end

-- Starts the first resource that is not running, and restarts those after it.
local function alive(group: { Resource })
  -- A probe may be too shallow to show the fault that `observe` has found.
  local is_repair = flip.reason == "drift"
  local first, state = 1, "running"
  while first <= #group do
    state = group[first].state(not is_repair)
    if state ~= "running" then
      break
    end
    first += 1
  end
  if first > #group then
    return
  end

  for at = #group, first + 1, -1 do
    if group[at].state(true) ~= "stopped" then
      group[at].stop()
    end
  end
  -- After a crash, `stop` removes pid files and the like.
  if state == "failed" or is_repair then
    group[first].stop()
  end

  for at = first, #group do
    group[at].start()
  end
end

local function down(group: { Resource })
  -- Another server will take the item in any case, so a service that does not stop must at least lose its clients.
  local done: { [number]: boolean } = {}
  for at = #group, 1, -1 do
    done[at] = flip.reason == "lease_lost" and group[at].is_address and pcall(group[at].stop)
  end

  for at = #group, 1, -1 do
    if not done[at] then
      group[at].stop()
    end
  end
end

local function observe(group: { Resource }): (boolean, string?)
  -- After a crash of the daemon, any trace of the item calls for `down`.
  if flip.reason == "adopted" then
    for _, resource in group do
      if resource.state(true) ~= "stopped" then
        return true, nil
      end
    end
    return false, "it is stopped"
  end

  for _, resource in group do
    local state, why = resource.state(false)
    if state ~= "running" then
      flip.log.warn(why)
      return false, why
    end
  end
  return true, nil
end

local function preflight(group: { Resource })
  local lacks: Lack = "nothing"
  for _, resource in group do
    if resource.preflight then
      resource.preflight(lacks)
    end
    lacks = if resource.is_address and lacks ~= "anything" then "addresses" else "anything"
  end
end

local function announce(group: { Resource })
  for _, resource in group do
    if resource.announce then
      resource.announce()
    end
  end
end

-- Returns a script. `single` describes the resource of an item without a `group`, from the settings in `keys`.
local function script(keys: { string }, single: (name: string, config: Settings) -> Settings): Script
  local function group_of(name: string, config: Settings): { Resource }
    local specs = config.group or { single(name, config) }
    if type(specs) ~= "table" or #specs == 0 then
      error("`group` must be a list of resources", 0)
    end
    for _, key in keys do
      if config.group and config[key] ~= nil then
        error(`\`{key}\` belongs into an entry of \`group\``, 0)
      end
    end

    local group = {}
    for at, spec in specs :: { any } do
      table.insert(group, new_resource(spec, `{name}-{at}`, config))
    end
    if config.ip then
      table.insert(group, new_resource({ ip = config.ip }, name, config))
    end
    return group
  end

  local function hook(action: ({ Resource }) -> ...any): Hook
    return function(_, config) return action(group_of(flip.item, config)) end
  end

  local function validate_config(config: Settings, items: { Settings }): (boolean, string?)
    for _, item in items do
      local is_valid, why = pcall(group_of, item.name, setmetatable(item, { __index = config }) :: any)
      if not is_valid then
        return false, `item {item.name}: {why}`
      end
    end
    return true, nil
  end

  return {
    settings = { "group", "ip", "interface", table.unpack(keys) },
    runs_services = true,
    observe_interval = 10000,
    alive = hook(alive),
    down = hook(down),
    observe = hook(observe),
    preflight = hook(preflight),
    announce = hook(announce),
    validate_config = validate_config,
  }
end

return { script = script }
