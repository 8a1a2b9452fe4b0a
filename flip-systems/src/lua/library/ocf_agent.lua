-- A resource agent as a resource of `resource_group`, by version 1.1 of the OCF Resource Agent API. The variables
-- `CRM_meta_*` are not part of that, but Pacemaker sets them and most agents read them.

local resource_cgroup = require("@flip/resource_cgroup")

local daemon = (flip :: any).group

type Agent = { spec: Settings, root: string, provider: string, type: string, instance: string, exec: any, start_exec: any }
-- The timeout of each action in milliseconds, and for each parameter whether it has to be given.
type Metadata = { timeouts: { [string]: number }, is_required: { [string]: boolean } }

local SUCCESS, ERR_GENERIC, ERR_ARGS, ERR_UNIMPLEMENTED, ERR_INSTALLED, ERR_CONFIGURED = 0, 1, 2, 3, 5, 6
local NOT_RUNNING, PROMOTED, DEGRADED = 7, 8, 190
local EXIT_CODES: { [number]: string } = {
  "error", "invalid parameter", "not implemented", "insufficient privileges", "not installed", "not configured",
  "not running", "promoted, but flip has no roles", "promoted and failed",
}

local DEFAULT_TIMEOUT = 20000
-- Agents only tell a probe, which has the interval 0, from other calls of `monitor`.
local MONITOR_INTERVAL = 10000
local METADATA_TTL_SECONDS = 3600
local MAX_LOGGED_LINES = 20
local ACTIONS = { "start", "stop", "monitor", "validate-all" }
local ADDRESS_AGENTS = { "IPaddr", "IPaddr2", "IPv6addr" }

-- Returns milliseconds. A number without a unit means seconds, as in the metadata.
local function parse_duration(text: string): number?
  return if string.match(text, "^%d+$") then (tonumber(text) :: number) * 1000 else daemon.duration(text)
end

local function attribute(tag: string?, name: string): string?
  local _, value = string.match(tag or "", `%s{name}%s*=%s*(["'])(.-)%1`)
  return value
end

local function parse_metadata(xml: string): Metadata
  local metadata: Metadata = { timeouts = {}, is_required = {} }
  local parameter = ""
  for element, tag in string.gmatch((string.gsub(xml, "<!%-%-.-%-%->", "")), "<(%a+)(%s[^>]*)>") do
    local name = attribute(tag, "name") or ""
    if element == "action" then
      -- `monitor` is listed for each depth and role.
      local timeout = parse_duration(attribute(tag, "timeout") or "") or DEFAULT_TIMEOUT
      metadata.timeouts[name] = math.max(timeout, metadata.timeouts[name] or 0)
    elseif element == "parameter" then
      parameter = name
      metadata.is_required[name] = attribute(tag, "required") == "1"
    elseif element == "content" and (attribute(tag, "default") or "") ~= "" then
      metadata.is_required[parameter] = false
    end
  end
  return metadata
end

local function path_of(agent: Agent): string
  return `{agent.root}/resource.d/{agent.provider}/{agent.type}`
end

local function base_environment(agent: Agent): { [string]: string }
  return {
    OCF_ROOT = agent.root,
    OCF_RA_VERSION_MAJOR = "1",
    OCF_RA_VERSION_MINOR = "1",
    OCF_RESOURCE_INSTANCE = agent.instance,
    OCF_RESOURCE_PROVIDER = agent.provider,
    OCF_RESOURCE_TYPE = agent.type,
    OCF_EXIT_REASON_PREFIX = "ocf-exit-reason:",
    -- Agents parse the output of other programs.
    LC_ALL = "C",
  }
end

-- Returns nil if the agent is not installed.
local function metadata_of(agent: Agent, max_age_seconds: number): Metadata?
  local path = path_of(agent)
  return flip.cached(`ocf: {path}`, max_age_seconds, function(): Metadata?
    if agent.exec("test", { "-x", path }) ~= 0 then
      return nil
    end
    local _, xml = agent.exec(path, { "meta-data" }, { env = base_environment(agent), timeout = DEFAULT_TIMEOUT })
    return parse_metadata(xml)
  end)
end

local function environment(agent: Agent, action: string, timeout: number, interval: number): { [string]: string }
  local env = base_environment(agent)
  env.OCF_RESKEY_CRM_meta_name = action
  env.OCF_RESKEY_CRM_meta_on_node = flip.node
  env.OCF_RESKEY_CRM_meta_timeout = tostring(timeout)
  env.OCF_RESKEY_CRM_meta_interval = tostring(interval)
  if action == "validate-all" then
    -- This level also checks the host, and not only the parameters.
    env.OCF_CHECK_LEVEL = "10"
  elseif interval > 0 and agent.spec.depth then
    env.OCF_CHECK_LEVEL = tostring(agent.spec.depth)
  end
  -- With this, `Filesystem` refuses to mount an ordinary file system on all servers.
  local clone_count = daemon.clone_count()
  env.OCF_RESKEY_CRM_meta_clone_max = clone_count and tostring(clone_count)
  if flip.token then
    env.FLIP_TOKEN = flip.token
  end

  for name, value in (agent.spec.params or {}) :: Settings do
    local file = if type(value) == "table" then (value :: any).file else nil
    local text = if file then string.gsub((flip :: any).read_text(file), "%s+$", "") else value
    env[`OCF_RESKEY_{name}`] = tostring(text)
  end
  for name, value in (agent.spec.env or {}) :: Settings do
    env[name] = tostring(value)
  end
  return env
end

-- Appends the line of an agent that best says why its action has failed.
local function with_reason(outcome: string, lines: { string }): string
  for _, pattern in { "^ocf%-exit%-reason:(.+)", "ERROR: (.+)", "%u+: (.+)", "%S.*" } do
    for at = #lines, 1, -1 do
      local found = string.match(lines[at], pattern)
      if found then
        return `{outcome}: {found}`
      end
    end
  end
  return outcome
end

-- Returns the exit code, and its meaning for the operator.
local function run(agent: Agent, action: string, interval: number?, limit: number?): (number, string)
  local metadata = metadata_of(agent, METADATA_TTL_SECONDS)
  if not metadata then
    return ERR_INSTALLED, `{path_of(agent)} is missing or not executable`
  end

  local configured = parse_duration((agent.spec.timeouts or {})[action] or "")
  local wanted = configured or metadata.timeouts[action] or DEFAULT_TIMEOUT
  -- Agents compute with it in a shell, which has no fractions.
  local timeout = math.floor(math.min(wanted, limit or flip.time_left()))
  local env = environment(agent, action, timeout, interval or 0)
  local options: ExecOptions = { env = env, timeout = timeout, tail = true }

  local began = os.clock()
  local exec = if action == "start" then agent.start_exec else agent.exec
  local has_exited, code, _, stderr = pcall(exec, path_of(agent), { action }, options)
  if not has_exited and (os.clock() - began) * 1000 >= timeout then
    -- The error ends with the agent's last line.
    local outcome = `{agent.type} {action} timed out after {timeout / 1000} s`
    return ERR_GENERIC, with_reason(outcome, { string.match(tostring(code), "timed out after %S+: (.*)") or "" })
  elseif not has_exited then
    -- The agent has not run, which says nothing about its resource.
    error(code, 0)
  end

  local lines = string.split(stderr, "\n")
  local log = if action == "start" or action == "stop" then flip.log.info else flip.log.debug
  for at = math.max(1, #lines - MAX_LOGGED_LINES), #lines do
    if lines[at] ~= "" then
      log(`{agent.type} {action}: {lines[at]}`)
    end
  end

  local outcome = `{agent.type} {action}: {EXIT_CODES[code] or `exit code {code}`}`
  return code, with_reason(outcome, lines)
end

-- That is usual on a standby, where the service's disk is not mounted.
local function cannot_run(code: number): boolean
  return code == ERR_ARGS or code == ERR_INSTALLED or code == ERR_CONFIGURED
end

local function state(agent: Agent, is_probe: boolean, has_started: boolean): (string, string?)
  local code, why = run(agent, "monitor", if is_probe then 0 else MONITOR_INTERVAL)
  if code == SUCCESS or code == DEGRADED then
    return "running", nil
  end
  return if code == NOT_RUNNING or (cannot_run(code) and not has_started) then "stopped" else "failed", why
end

local function probe(agent: Agent): boolean?
  local code = run(agent, "monitor", 0)
  if code == NOT_RUNNING or cannot_run(code) then
    return false
  end
  return if code == SUCCESS or code == DEGRADED or code == PROMOTED then true else nil
end

-- Raises an error if flip must not start the agent with these settings. Returns its metadata, which it reads anew.
local function check_supported(agent: Agent): Metadata
  local metadata = metadata_of(agent, 0) or error(`{path_of(agent)} is missing or not executable`, 0)
  if metadata.timeouts.promote and agent.spec.promotable ~= false then
    error(`{agent.type} has roles, and flip promotes nothing; for one plain instance, set "promotable": false`, 0)
  elseif not metadata.timeouts.start then
    error(`{agent.type} meta-data does not list the action start`, 0)
  end

  -- After a typo, the agent would use a default, such as another data directory.
  for name in (agent.spec.params or {}) :: Settings do
    if metadata.is_required[name] == nil and not string.find(name, "^trace_") then
      error(`{agent.type} has no parameter \`{name}\``, 0)
    end
  end
  return metadata
end

local function start(agent: Agent): string?
  local is_supported, obstacle = pcall(check_supported, agent)
  if not is_supported then
    return tostring(obstacle)
  end

  -- Agents keep their state there, and expect their manager to create it.
  agent.exec("mkdir", { "-p", "/run/resource-agents" })

  local code, why = run(agent, "start")
  if code ~= SUCCESS then
    error(why, 0)
  end
  return nil
end

local function stop(agent: Agent, timeout: number)
  local code, why = run(agent, "stop", nil, timeout)
  if code ~= SUCCESS then
    error(why, 0)
  end
end

local function preflight(agent: Agent, lacks: string)
  local metadata = check_supported(agent)
  for name, is_required in metadata.is_required do
    if is_required and (agent.spec.params or {})[name] == nil then
      error(`{agent.type} needs the parameter \`{name}\``, 0)
    end
  end

  -- An agent cannot tell a broken host from one that lacks the group's disk or address.
  if lacks == "anything" or agent.spec.validate == false or not metadata.timeouts["validate-all"] then
    return
  end
  local code, why = run(agent, "validate-all")
  if code == ERR_INSTALLED or (lacks == "nothing" and code ~= SUCCESS and code ~= ERR_UNIMPLEMENTED) then
    error(why, 0)
  end
end

local function check_map(spec: Settings, key: string, expected: string, is_valid: (string, any) -> boolean)
  if spec[key] ~= nil and type(spec[key]) ~= "table" then
    error(`\`{key}\` must be an object`, 0)
  end
  for name, value in (spec[key] or {}) :: Settings do
    if type(name) ~= "string" or not is_valid(name, value) then
      error(`\`{key}.{name}\`: expected {expected}`, 0)
    end
  end
end

local function is_scalar(_: string, value: any): boolean
  return type(value) == "string" or type(value) == "number" or type(value) == "boolean"
end

local function check_spec(spec: Settings)
  check_map(spec, "env", "a string", is_scalar)
  check_map(spec, "params", 'a string, a number, true, false or {"file": PATH}', function(name, value: any)
    return is_scalar(name, value) or (type(value) == "table" and type((value :: any).file) == "string")
  end)
  -- A plain number means seconds to Pacemaker, and milliseconds to flip.
  check_map(spec, "timeouts", `one of {table.concat(ACTIONS, ", ")} with a time such as "90s"`, function(name, value)
    return table.find(ACTIONS, name) ~= nil and not tonumber(value) and parse_duration(tostring(value)) ~= nil
  end)

  if spec.promotable then
    error("flip has no roles, and promotes nothing; `promotable` can only be false", 0)
  elseif spec.validate ~= nil and type(spec.validate) ~= "boolean" then
    error("`validate` must be true or false", 0)
  elseif spec.depth ~= nil and type(spec.depth) ~= "number" then
    error("`depth` must be a number, such as 10 or 20", 0)
  end
end

local function new(spec: Settings, context: any): any
  check_spec(spec)
  local name = string.gsub(tostring(spec.agent), "^ocf::?", "")
  local qualified = if string.find(name, ":") then name else `heartbeat:{name}`
  local provider, agent_type = string.match(qualified, "^(%w[%w_.-]*):(%w[%w_.-]*)$")
  if not provider or not agent_type or table.find({ "systemd", "lsb", "service" }, provider) then
    error("`agent` must be a name such as Filesystem or ocf:heartbeat:Filesystem; for a unit, use `unit`", 0)
  end

  local agent: Agent = {
    spec = spec,
    root = (spec.env or {}).OCF_ROOT or flip.env("OCF_ROOT") or "/usr/lib/ocf",
    provider = provider,
    type = agent_type,
    instance = context.id,
    exec = context.exec,
    start_exec = resource_cgroup.starter(context),
  }
  return {
    is_address = table.find(ADDRESS_AGENTS, agent_type) ~= nil,
    -- Agents of different types may have the same `id`.
    note_key = `ocf: started {agent.type} {agent.instance}`,
    state = function(is_probe: boolean) return state(agent, is_probe, context.start_result() == "running") end,
    probe = function() return probe(agent) end,
    start = function() return start(agent) end,
    stop = function() resource_cgroup.stop(context, function(timeout: number) stop(agent, timeout) end) end,
    end_leftovers = function() resource_cgroup.end_leftovers(context) end,
    preflight = function(lacks: string) preflight(agent, lacks) end,
  }
end

return {
  keys = { "agent", "params", "timeouts", "depth", "promotable", "validate", "id", "env" },
  new = new,
  name_of = function(spec: Settings): string return string.match(tostring(spec.agent), "[^:]*$") :: string end,
}
