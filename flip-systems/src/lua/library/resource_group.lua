-- The hooks of the scripts `services_up`, `systemd` and `ocf`. An item is a group of resources: units, OCF agents,
-- commands, scripts and addresses. They start in order and stop in reverse, because each may depend on those before it.

local address_resource = require("@flip/address_resource")
local command_resource = require("@flip/command_resource")
local ocf_agent = require("@flip/ocf_agent")
local script_resource = require("@flip/script_resource")
local systemd_unit = require("@flip/systemd_unit")

-- The daemon's part:
--
--   get(key), set(key, value)   notes that last until `down`, and that the guard gets after a crash of the daemon
--   get_all(key)                that note of each item that has it
--   answer(question, value)     the result of `observe` for a question of the daemon; see `QUESTIONS`
--   watch(unit, pid)            asks "look" when this process exits; returns whether it has
--   list(names)                 the resources for the status
--   report(name, state, why)    the state of one of them; with a reason, it counts as a failure
--   addresses(action)           "add", "remove" or "look" for the addresses of `services`
--   exec, call, has_script      a program outside the sandbox, and a function of another script
--   kind(spec)                  the key that selects the kind of a resource
--   passive_keys()              the keys of a resource that change without a restart
--   duration(text)              a time as flip reads it, in milliseconds
--   clone_count()               the number of servers of a replicated item
local daemon = (flip :: any).group

-- "pending" is a start or a stop by somebody else. "failed" is all that is not running, pending or cleanly stopped.
type State = "running" | "pending" | "stopped" | "failed"
-- What a standby lacks of the resources before this one.
type Lack = "nothing" | "addresses" | "anything"
-- All that makes a resource. Its `id` follows from its position, unless it has its own.
type Definition = { spec: Settings, id: string, name: string }
-- The note of a resource, from the beginning of its start until its stop.
type StartResult = "not executed" | "failed" | "running"
-- The functions raise an error if they fail.
type Resource = {
  definition: Definition,
  -- Its place in `group`, from 0.
  position: number?,
  is_address: boolean,
  -- True if a copy on another server is a fault in any case.
  is_exclusive: boolean?,
  -- True if it gets the item's name, so that the same settings may mean something else in another item.
  is_per_item: boolean?,
  -- The key of its `StartResult`, if that is not its id.
  note_key: string?,
  -- A probe is a question about a resource that need not be running.
  state: (is_probe: boolean) -> (State, string?),
  -- Asks the host whether it runs; nil if that cannot be told.
  probe: (() -> boolean?)?,
  -- Returns the reason if nothing could be executed.
  start: () -> string?,
  stop: () -> (),
  -- Called after `stop`, and returns when no process of the resource is left.
  end_leftovers: (() -> ())?,
  -- Called if a probe on a standby has not found it.
  on_absent: (() -> ())?,
  -- Returns one of `SIGHTS`.
  look: (() -> string)?,
  -- Called instead of `start` if the resource is running.
  confirm: (() -> ())?,
  preflight: ((lacks: Lack) -> ())?,
  announce: (() -> ())?,
}
type Group = { resources: { Resource }, new_resource: (Definition) -> Resource }

-- By the key that selects each.
local KINDS: { [string]: any } = {
  script = script_resource,
  agent = ocf_agent,
  unit = systemd_unit,
  start = command_resource,
  ip = address_resource,
}
local PENDING_POLL_INTERVAL = 250
-- The answers to "look", from the least to the most urgent. `ServiceSight` of flip-core describes them.
local SIGHTS = { "settled", "restarting", "pending", "crashed" }

local function kind_of(spec: any): any
  return (type(spec) == "table" and KINDS[daemon.kind(spec)])
    or error("expected a resource with one of the keys `unit`, `agent`, `start`, `script` and `ip`", 0)
end

local function check_keys(spec: Settings, kind: any)
  local keys: { string } = kind.keys
  for key in spec do
    if not kind.takes_any_key and key ~= "name" and not table.find(keys, key) then
      error(`unknown key \`{key}\`; expected {table.concat(keys, ", ")}, name`, 0)
    end
  end
  if spec.name ~= nil and (type(spec.name) ~= "string" or not string.match(spec.name, "^[^%s%c]+$")) then
    error("the `name` of a resource must be one word", 0)
  end
end

local function is_equal(a: any, b: any, ignored: { string }?): boolean
  if type(a) ~= "table" or type(b) ~= "table" then
    return a == b
  end
  for _, keys in { a, b } do
    for key in keys do
      if not table.find(ignored or {}, key) and not is_equal(a[key], b[key]) then
        return false
      end
    end
  end
  return true
end

local function with_name(name: string, why: any): string
  -- A line of this library would tell the operator nothing.
  local text = string.gsub(tostring(why), "^@flip/[%w_]+:%d+: ", "")
  return if string.sub(text, 1, #name + 1) == `{name} ` then text else `{name}: {text}`
end

-- Calls a function of a resource, and puts its name before an error.
local function named(resource: Resource, action: (...any) -> ...any, argument: any): (any, any)
  local has_succeeded, result, why = pcall(action, argument)
  if not has_succeeded then
    error(with_name(resource.definition.name, result), 0)
  end
  return result, why
end

-- Starts or stops a resource, and tells the status.
local function change(resource: Resource, action: () -> (), during: string, after: State)
  local name = resource.definition.name
  daemon.report(name, during)
  local has_succeeded, why = pcall(named, resource, action, nil)
  daemon.report(name, if has_succeeded then after else "failed", why)
  if not has_succeeded then
    error(why, 0)
  end
end

local function start_result(resource: Resource): StartResult?
  return daemon.get(resource.note_key or resource.definition.id)
end

local function set_start_result(resource: Resource, result: StartResult?)
  daemon.set(resource.note_key or resource.definition.id, result)
end

local function start(resource: Resource)
  change(resource, function()
    local is_first_attempt = start_result(resource) == nil
    -- A start that fails may leave something for `stop`.
    set_start_result(resource, "failed")

    local obstacle = resource.start()
    if obstacle then
      set_start_result(resource, if is_first_attempt then "not executed" else "failed")
      error(obstacle, 0)
    end
    set_start_result(resource, "running")
  end, "starting", "running")
end

-- Returns whether a resource runs; nil if it has no probe, or that fails.
local function probe(resource: Resource): boolean?
  local has_answered, runs = pcall(resource.probe or function(): boolean? return nil end)
  return if has_answered then runs else nil
end

-- What cannot start often cannot stop either, which must not keep the item from other servers.
local function has_never_started(resource: Resource): boolean
  local result = start_result(resource)
  -- The guard's copy of the notes may be older than the last start.
  local are_notes_complete = daemon.get("definitions") ~= nil and not daemon.get("is_saved_copy")
  if result == "running" then
    return false
  elseif result == "not executed" and are_notes_complete then
    return true
  end

  local runs = probe(resource)
  return if runs == nil then result == nil and are_notes_complete else not runs
end

local function stop(resource: Resource)
  change(resource, function()
    local has_stopped, why = pcall(resource.stop :: () -> ...any)
    if not has_stopped and not has_never_started(resource) then
      error(why, 0)
    end

    if resource.end_leftovers then
      resource.end_leftovers()
    end
    set_start_result(resource, nil)
  end, "stopping", "stopped")
end

local function state_of(resource: Resource, is_probe: boolean): (State, string?)
  return named(resource, resource.state, is_probe)
end

-- Returns the resources that `alive` has started by an earlier definition, from the first that differs now.
local function obsolete_resources(group: Group): { Resource }
  local obsolete = {}
  for at, former in (daemon.get("definitions") or {}) :: { Definition } do
    local resource = group.resources[at]
    local is_same = resource
      and resource.definition.id == former.id
      and is_equal(resource.definition.spec, former.spec, daemon.passive_keys())
    if #obsolete > 0 or not is_same then
      table.insert(obsolete, group.new_resource(former))
    end
  end
  return obsolete
end

-- Returns all that may be running here, in the order of its start.
local function possible_resources(group: Group): { Resource }
  local obsolete = obsolete_resources(group)
  return table.move(obsolete, 1, #obsolete, #group.resources + 1, table.clone(group.resources))
end

local function stop_obsolete_resources(group: Group)
  local obsolete = obsolete_resources(group)
  for at = #obsolete, 1, -1 do
    stop(obsolete[at])
  end

  local definitions = {}
  for at, resource in group.resources do
    definitions[at] = resource.definition
  end
  daemon.set("definitions", definitions)
end

-- Returns the state in which a resource is after a start or a stop by somebody else.
local function settled_state(resource: Resource, is_probe: boolean): State
  local state = state_of(resource, is_probe)
  while state == "pending" do
    daemon.report(resource.definition.name, state)
    flip.sleep(PENDING_POLL_INTERVAL)
    state = state_of(resource, is_probe)
  end
  return state
end

-- Takes charge of a resource that is running.
local function confirm(resource: Resource)
  set_start_result(resource, "running")
  if resource.confirm then
    named(resource, resource.confirm, nil)
  end
  daemon.report(resource.definition.name, "running")
end

-- Starts the first resource that is new, is not running or is to be restarted, and restarts those after it.
local function alive(group: Group)
  local is_arrival = daemon.get("definitions") == nil
  stop_obsolete_resources(group)
  -- Another item may be waiting for those, and this one for that. The daemon calls `alive` again when all have stopped.
  if flip.reason == "removed" then
    return
  end

  local resources = group.resources
  local restart = daemon.get("restart")
  daemon.set("restart", nil)

  -- A probe may be too shallow to show the fault that `observe` has found.
  local is_repair = flip.reason == "drift"
  local first, state = 1, "running"
  -- An operator may have stopped an earlier resource by hand, during a pause.
  for at, resource in resources do
    first = if resource.definition.name == restart then at else first
  end
  while first <= #resources do
    local resource = resources[first]
    state = if resource.definition.name == restart then "failed" else settled_state(resource, not is_repair)
    if state == "stopped" and resource.is_address and is_arrival then
      -- What follows may have run before flip knew of it, and goes on without a restart.
      start(resource)
    elseif state ~= "running" then
      break
    else
      confirm(resource)
    end
    first += 1
  end
  if first > #resources then
    return
  end

  for at = #resources, first + 1, -1 do
    if state_of(resources[at], true) ~= "stopped" then
      stop(resources[at])
    end
  end
  -- After a crash or a failed start, `stop` removes pid files and the like.
  if state == "failed" or is_repair or start_result(resources[first]) then
    stop(resources[first])
  end

  for at = first, #resources do
    start(resources[at])
  end
end

local function down(group: Group)
  local resources = possible_resources(group)

  -- Another server will take the item in any case. So it first loses its clients, and a failure spares no resource.
  local is_urgent = flip.reason == "lease_lost"
  local done: { [number]: boolean } = {}
  for at = #resources, 1, -1 do
    done[at] = is_urgent and resources[at].is_address and pcall(stop, resources[at])
  end

  local failure = nil
  for at = #resources, 1, -1 do
    if not done[at] and (is_urgent or not failure) then
      local has_stopped, why = pcall(stop, resources[at])
      failure = failure or (if has_stopped then nil else why)
    end
  end
  if failure then
    error(failure, 0)
  end

  daemon.set("definitions", nil)
  daemon.set("restart", nil)
end

-- Returns whether flip runs a resource on this server. It may do so for another item, as during a rename.
local function is_run_by_flip(resource: Resource): boolean
  local all: { { Definition } } = if resource.is_per_item then { daemon.get("definitions") } else daemon.get_all("definitions")
  for _, definitions in all do
    for _, definition in definitions do
      if is_equal(definition.spec, resource.definition.spec, daemon.passive_keys()) then
        return true
      end
    end
  end
  return false
end

-- Returns the resources that run here outside of flip.
local function find_copies(group: Group): any
  local copies = flip.json.array({})
  for _, resource in group.resources do
    local runs = not is_run_by_flip(resource) and probe(resource)
    -- flip may have begun to start it during the probe.
    if is_run_by_flip(resource) then
      continue
    end

    if runs then
      local name, is_exclusive = resource.definition.name, resource.is_exclusive == true
      table.insert(copies, { position = resource.position, name = name, is_exclusive = is_exclusive })
    elseif runs == false and resource.on_absent then
      resource.on_absent()
    end
  end
  return copies
end

-- Returns what systemd is doing with the units. That is quick, because it asks no other resource.
local function look(group: Group): string
  local worst = 1
  for _, resource in group.resources do
    worst = math.max(worst, resource.look and table.find(SIGHTS, resource.look()) or 1)
  end
  return SIGHTS[worst]
end

-- The daemon asks these by `observe`, with the question as the reason.
local QUESTIONS: { [string]: (Group) -> any } = { probe = find_copies, precheck = find_copies, look = look }

local function observe(group: Group): (boolean, string?)
  local question = QUESTIONS[flip.reason]
  if question then
    daemon.answer(flip.reason, question(group))
    return true, nil
  end

  -- After a crash of the daemon, any trace of the item calls for `down`.
  if flip.reason == "adopted" then
    for _, resource in possible_resources(group) do
      if state_of(resource, true) ~= "stopped" then
        return true, nil
      end
    end
    return false, "it is stopped"
  end

  for _, resource in group.resources do
    local name = resource.definition.name
    local state, why = state_of(resource, false)
    if state ~= "running" and state ~= "pending" then
      local reason = with_name(name, why)
      daemon.report(name, "failed", reason)
      flip.log.warn(reason)
      return false, reason
    end
    daemon.report(name, state)
  end
  return true, nil
end

local function preflight(group: Group)
  local lacks: Lack = "nothing"
  for _, resource in group.resources do
    if resource.preflight then
      named(resource, resource.preflight, lacks)
    end
    lacks = if resource.is_address and lacks ~= "anything" then "addresses" else "anything"
  end
end

local function announce(group: Group)
  for _, resource in group.resources do
    if resource.announce then
      named(resource, resource.announce, nil)
    end
  end
end

-- Returns the definitions of an item's resources, by their places in `specs`. No two have the same name.
local function definitions_of(item: string, specs: { any }): { [number]: Definition }
  local definitions: { [number]: Definition } = {}
  local is_taken: { [string]: boolean } = {}
  local follows_address = false
  for at, spec in specs do
    local kind = kind_of(spec)
    local is_address = kind == address_resource
    local name = tostring(spec.name or kind.name_of(spec))

    if is_address then
      -- flip has validated the addresses, which follow each other, and sees their changes itself.
      spec = if follows_address then nil else { ip = true }
    else
      check_keys(spec, kind)
    end
    follows_address = is_address

    if spec then
      name = if is_taken[name] then `{name}-{at}` else name
      is_taken[name] = true
      definitions[at] = { spec = spec, id = spec.id or `{item}-{at}`, name = name }
    end
  end
  return definitions
end

-- Returns a script. `single` describes the resource of an item without a `group`, from the settings in `keys`.
local function script(keys: { string }, single: (name: string, config: Settings) -> Settings): Script
  local function group_of(item: string, config: Settings): Group
    local specs = config.group or { single(item, config) }
    if type(specs) ~= "table" or #specs == 0 then
      error("`group` must be a list of resources", 0)
    end
    for _, key in keys do
      if config.group and config[key] ~= nil then
        error(`\`{key}\` belongs into an entry of \`group\``, 0)
      end
    end

    specs = table.clone(specs)
    if config.ip then
      table.insert(specs, { ip = config.ip } :: Settings)
    end

    local function new_resource(definition: Definition): Resource
      local context: any = { id = tostring(definition.id), exec = daemon.exec, config = config }
      local resource = kind_of(definition.spec).new(definition.spec, context)
      resource.definition = definition
      context.start_result = function() return start_result(resource) end
      return resource
    end

    local definitions = definitions_of(item, specs)
    local resources = {}
    for at = 1, #specs do
      if definitions[at] then
        local resource = new_resource(definitions[at])
        resource.position = at - 1
        table.insert(resources, resource)
      end
    end
    return { resources = resources, new_resource = new_resource }
  end

  local function hook(action: (Group) -> ...any): Hook
    return function(_, config)
      local group = group_of(flip.item, config)
      -- A precheck is about a definition that is not in use.
      if flip.reason ~= "precheck" then
        local names = {}
        for at, resource in group.resources do
          names[at] = resource.definition.name
        end
        daemon.list(names)
      end
      return action(group)
    end
  end

  local function validate_config(config: Settings, items: { Settings }): (boolean, string?)
    for _, key in { "stop_timeout", "fence" } do
      if config[key] ~= nil then
        return false, `\`{key}\` belongs into the system or an item, not into \`config\``
      end
    end

    local item_of_unit: { [string]: string } = {}
    for _, item in items do
      local is_valid, group = pcall(group_of, item.name, setmetatable(item, { __index = config }) :: any)
      if not is_valid then
        return false, `item {item.name}: {group}`
      end

      for _, resource in group.resources :: { Resource } do
        local spec = resource.definition.spec
        local unit = if kind_of(spec) == systemd_unit then (string.gsub(spec.unit, "%.service$", "")) else nil
        if unit and item_of_unit[unit] then
          return false, `item {item.name}: the unit {unit} belongs to {item_of_unit[unit]} already, and would run twice`
        elseif unit then
          item_of_unit[unit] = item.name
        end
      end
    end
    return true, nil
  end

  local hooks: any = {
    settings = { "group", "ip", "interface", "stop_timeout", "fence", table.unpack(keys) },
    runs_services = true,
    runs_groups = true,
    observe_interval = 10000,
    preflight_interval = 60000,
    alive = hook(alive),
    down = hook(down),
    observe = hook(observe),
    preflight = hook(preflight),
    announce = hook(announce),
    validate_config = validate_config,
  }
  return hooks
end

return { script = script }
