-- A unit of systemd as a resource of `resource_group`.

-- With `Restart=`, a unit that keeps crashing is mostly active. It has failed after this many restarts between two
-- calls of `observe`.
local MAX_RESTARTS = 3
-- The share of the time left that a unit gets to stop gracefully when the lease ends.
local GRACE_SHARE = 0.8

local PROPERTIES = "--property=LoadState,ActiveState,SubState,Result,Job,NRestarts,UnitFileState,ControlPID,Before"

local function systemctl(unit: string, words: { string }, timeout: number?): (boolean, string)
  local arguments = { "--no-ask-password", table.unpack(words) }
  table.insert(arguments, "--")
  table.insert(arguments, unit)

  local code, stdout, stderr = flip.exec("systemctl", arguments, { timeout = timeout })
  return code == 0, if code == 0 then stdout else string.match(stderr, "[^\n]+") or `systemctl exited with {code}`
end

local function show(unit: string): { [string]: string }
  local ok, output = systemctl(unit, { "show", PROPERTIES })
  if not ok then
    error(output, 0)
  end

  local properties: Settings = {}
  for name, value in string.gmatch(output, "(%w+)=([^\n]*)") do
    properties[name :: string] = value
  end
  return properties
end

local function has_job(properties: { [string]: string }): boolean
  return (tonumber(properties.Job) or 0) > 0
end

local function state(unit: string, is_probe: boolean): (string, string?)
  local properties = show(unit)
  local active = properties.ActiveState
  local why = `{unit} is {active} ({properties.SubState}, result: {properties.Result}); see journalctl -u {unit}`
  if active == "inactive" or active == "failed" then
    -- A start may still wait in systemd's queue.
    return if has_job(properties) then "failed" else "stopped", why
  elseif active == "activating" or active == "deactivating" then
    return "failed", why
  elseif is_probe then
    return "running", nil
  end

  local restarts = tonumber(properties.NRestarts) or 0
  if restarts - (flip.item_state.get(`restarts of {unit}`) or restarts) >= MAX_RESTARTS then
    return "failed", `systemd keeps restarting {unit}; see journalctl -u {unit}`
  end
  flip.item_state.set(`restarts of {unit}`, restarts)
  return "running", nil
end

local function start(unit: string)
  -- Otherwise systemd's limit for starts could refuse this one. It also resets `NRestarts`.
  systemctl(unit, { "reset-failed" })
  flip.item_state.set(`restarts of {unit}`, 0)

  local ok, why = systemctl(unit, { "start" })
  if not ok then
    error(why, 0)
  end

  -- A start also succeeds if a condition of the unit is not met, or if its program has already ended.
  local found, description = state(unit, true)
  if found ~= "running" then
    error(description, 0)
  end
end

local function kill(unit: string)
  local properties = show(unit)
  flip.log.warn(`{unit} has not stopped, and the lease is about to end: killing it`)

  -- `ExecStop=` goes on, because it may stop something outside of the unit, such as a container.
  local whom = if (tonumber(properties.ControlPID) or 0) > 0 then "main" else "all"
  systemctl(unit, { "kill", "--signal=KILL", `--kill-who={whom}` })
end

-- Returns whether systemd would stop a unit only after flip's own unit, which is stopping.
local function waits_for_flip(properties: { [string]: string }): boolean
  local _, cgroups = pcall(flip.read, "/proc/self/cgroup")
  local own_unit = string.match(cgroups or "", "/([^/\n]+%.service)\n")
  if not own_unit or not table.find(string.split(properties.Before or "", " "), own_unit) then
    return false
  end
  return has_job(show(own_unit))
end

local function stop(unit: string)
  local properties = show(unit)
  local is_queued = has_job(properties)
  if not is_queued and waits_for_flip(properties) then
    -- This also stops the units that depend on it, which the next command would leave running.
    is_queued = systemctl(unit, { "stop", "--no-block" })
  end

  -- A queued stop, as at a shutdown, may be ordered after that of flip, which waits for this hook.
  local words = if is_queued then { "stop", "--job-mode=ignore-dependencies" } else { "stop" }

  -- Only a timeout raises an error.
  if flip.reason == "lease_lost" and not pcall(systemctl, unit, words, flip.time_left() * GRACE_SHARE) then
    kill(unit)
  end

  local ok, why = systemctl(unit, words)
  if not ok and state(unit, true) ~= "stopped" then
    error(why, 0)
  end
end

local function preflight(unit: string)
  local properties = show(unit)
  if properties.LoadState ~= "loaded" then
    error(`systemd cannot load {unit}: {properties.LoadState}`, 0)
  elseif properties.UnitFileState == "enabled" then
    error(`{unit} would start at boot without flip; run systemctl disable {unit}`, 0)
  end

  local _, user = flip.exec("id", { "-u" })
  if tonumber(user) ~= 0 then
    error('only root may start units; set "context": "host"', 0)
  end
end

local function new(spec: Settings): any
  local unit = spec.unit
  -- A pattern would stop all units that match it.
  if type(unit) ~= "string" or not string.match(unit, "^[%w:_.@\\-]+$") then
    error("`unit` must be the name of one unit, such as nginx or srv-db.mount", 0)
  end

  return {
    is_address = false,
    state = function(is_probe: boolean) return state(unit, is_probe) end,
    start = function() start(unit) end,
    stop = function() stop(unit) end,
    preflight = function() preflight(unit) end,
  }
end

return { keys = { "unit" }, new = new }
