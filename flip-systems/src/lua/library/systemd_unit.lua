-- A unit of systemd as a resource of `resource_group`.

local GRACE_SHARE = require("@flip/resource_cgroup").GRACE_SHARE

-- With `Restart=`, a unit that keeps crashing is mostly active. It has failed after this many restarts between two
-- calls of `observe`.
local MAX_RESTARTS = 3

local PROPERTIES = "--property=Id,LoadState,ActiveState,SubState,Result,Job,NRestarts,UnitFileState,ControlPID,Before,"
  .. "Type,ExecStart,ExecStop,ControlGroup,ConsistsOf,Wants"
-- The targets that a boot reaches.
local BOOT_TARGETS = { "default.target", "graphical.target", "multi-user.target" }
-- Where the hierarchy of systemd is, with cgroups of version 2, mixed, or of version 1.
local CGROUP_ROOTS = { "/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd" }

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
    -- Each command of `ExecStop=` has a line.
    properties[name :: string] = (properties[name :: string] or "") .. value
  end
  return properties
end

-- The daemon gives each unit a drop-in that lets it start only while this file exists (flip-bin's `drop_ins`). A unit
-- that has no drop-in has no such folder either, so a failure means nothing.
local function set_held(properties: { [string]: string }, is_held: boolean)
  local path = `/run/systemd/system/{properties.Id}.d/held-by-flip`
  if pcall(flip.read, path) ~= is_held then
    flip.exec(if is_held then "touch" else "rm", { "--", path })
  end
end

local function has_job(properties: { [string]: string }): boolean
  return (tonumber(properties.Job) or 0) > 0
end

local function has_processes(properties: { [string]: string }): boolean
  for _, root in if (properties.ControlGroup or "") == "" then {} else CGROUP_ROOTS do
    local is_readable, processes = pcall(flip.read, `{root}{properties.ControlGroup}/cgroup.procs`)
    if is_readable and processes ~= "" then
      return true
    end
  end
  return false
end

-- Returns why a unit that systemd has stopped may still run; nil if it does not. `systemctl stop` succeeds even if
-- `ExecStop=` fails.
local function failed_stop(unit: string, properties: { [string]: string }): string?
  local has_failed = false
  for status in string.gmatch(properties.ExecStop or "", "ignore_errors=no ;[^}]- status=(%d+)") do
    has_failed = has_failed or status ~= "0"
  end

  if not has_failed or properties.ActiveState ~= "failed" then
    return nil
  elseif properties.Type == "oneshot" then
    -- What such a unit starts is outside of its cgroup, such as a container.
    return `ExecStop has failed; stop what it has started, and run systemctl reset-failed {unit}`
  end
  return if has_processes(properties) then "ExecStop has failed, and processes remain" else nil
end

-- Returns whether a unit has had a job for longer than the system's `timeout`.
local function is_overdue(unit: string): boolean
  if flip.item_state.add(`job of {unit}`, true) then
    flip.item_state.set(`job of {unit} is recent`, true, flip.timeout / 1000)
  end
  return not flip.item_state.get(`job of {unit} is recent`)
end

local function keeps_restarting(unit: string, properties: { [string]: string }): boolean
  local restarts = tonumber(properties.NRestarts) or 0
  if restarts - (flip.item_state.get(`restarts of {unit}`) or restarts) >= MAX_RESTARTS then
    return true
  end
  flip.item_state.set(`restarts of {unit}`, restarts)
  return false
end

local function state(unit: string, is_probe: boolean): (string, string?)
  local properties = show(unit)
  local active = properties.ActiveState
  local why = `{unit} is {active} ({properties.SubState}, result: {properties.Result}); see journalctl -u {unit}`
  if not is_probe and keeps_restarting(unit, properties) then
    return "failed", `{unit} keeps being restarted by systemd; see journalctl -u {unit}`
  end

  -- Somebody else starts, stops or restarts it, such as a package. That may take long, as for a migration of data.
  if has_job(properties) then
    return if is_overdue(unit) then "failed" else "pending", why
  end
  flip.item_state.set(`job of {unit}`, nil)

  if active == "inactive" or active == "failed" then
    return if failed_stop(unit, properties) then "failed" else "stopped", why
  end
  return if active == "activating" or active == "deactivating" then "failed" else "running", why
end

local function start(unit: string)
  set_held(show(unit), true)
  -- Otherwise systemd's limit for starts could refuse this one. It also resets `NRestarts`.
  systemctl(unit, { "reset-failed" })
  flip.item_state.set(`restarts of {unit}`, 0)

  local ok, why = systemctl(unit, { "start" })
  if not ok then
    error(why, 0)
  end

  -- A start also succeeds if a condition of the unit is not met, or if its program has already ended.
  local found, description = state(unit, true)
  if found ~= "running" and found ~= "pending" then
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
  set_held(properties, false)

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
  local left_running = failed_stop(unit, show(unit))
  if left_running or (not ok and state(unit, true) ~= "stopped") then
    error(left_running or why, 0)
  end
end

-- Returns what to do about a unit that a boot would start; nil if none would.
local function remedy_for_boot(unit: string, properties: { [string]: string }): string?
  if properties.UnitFileState == "enabled" then
    return `run systemctl disable {unit}`
  end

  -- The unit itself comes first, and then those that pull it in.
  local _, tree = systemctl(unit, { "list-dependencies", "--reverse", "--all", "--plain", "--full", "--no-pager" })
  local names = {}
  for name in string.gmatch(tree, "(%S+)\n") do
    table.insert(names, name :: string)
  end

  for _, target in BOOT_TARGETS do
    if table.find(names, target) then
      local is_from_fstab = string.find(unit, "%.mount$") and properties.UnitFileState == "generated"
      return if is_from_fstab and string.find(names[2], "%-fs%.target$")
        then "give it noauto in /etc/fstab"
        else `{names[2]} pulls it in: disable that`
    end
  end
  return nil
end

-- Returns the units for which a unit only stands, as Debian's `postgresql` does; nil if it runs something itself.
-- `systemctl stop` does not wait for those, and their failure does not show.
local function real_units(unit: string, properties: { [string]: string }): string?
  local parts = properties.ConsistsOf or ""
  if string.find(unit, "%.target$") then
    return if parts ~= "" then parts else properties.Wants or ""
  end
  local does_nothing = properties.Type == "oneshot" and string.find(properties.ExecStart or "", "path=%S*/true ;")
  return if does_nothing and parts ~= "" then parts else nil
end

local function preflight(unit: string)
  local properties = show(unit)
  if properties.LoadState ~= "loaded" then
    error(`systemd cannot load {unit}: {properties.LoadState}`, 0)
  end

  local parts = real_units(unit, properties)
  if parts then
    error(`{unit} only stands for other units; name those instead: {parts}`, 0)
  end
  local remedy = remedy_for_boot(unit, properties)
  if remedy then
    error(`{unit} would start at boot without flip; {remedy}`, 0)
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
    confirm = function() set_held(show(unit), true) end,
    preflight = function() preflight(unit) end,
  }
end

return { keys = { "unit" }, new = new, name_of = function(spec: Settings): string return tostring(spec.unit) end }
