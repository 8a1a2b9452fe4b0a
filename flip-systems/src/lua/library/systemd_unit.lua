-- A unit of systemd as a resource of `resource_group`.

local GRACE_SHARE = require("@flip/resource_cgroup").GRACE_SHARE
local systemctl = require("@flip/systemctl")
local unit_preflight = require("@flip/unit_preflight")

local daemon = (flip :: any).group
local show, has_job = systemctl.show, systemctl.has_job

-- With `Restart=`, a unit that keeps crashing is mostly active. It has failed after this many restarts between two
-- calls of `observe`.
local MAX_RESTARTS = 3
local EXIT_POLL_INTERVAL = 50
-- How often a look waits for systemd to notice the exit of a main process.
local MAX_EXIT_POLLS = 10
local LEFTOVER_POLL_INTERVAL = 250
-- The wait for leftovers ends a little before the hook, whose own timeout would not name them.
local LAST_WAIT_SHARE = 0.95
-- Fails only for a process that exists and may not be signalled.
local KILL = 'for pid; do kill -KILL "$pid" || [ ! -e "/proc/$pid" ] || exit 1; done'

local function marker_of(id: string): string
  return `/run/systemd/system/{id}.d/held-by-flip`
end

-- The daemon gives each unit a drop-in that lets it start only while this file exists (flip-bin's `drop_ins`). A unit
-- that has no drop-in has no such folder either, so a failure means nothing.
local function set_held(properties: { [string]: string }, is_held: boolean)
  local path = marker_of(properties.Id)
  if pcall(flip.read, path) ~= is_held then
    flip.exec(if is_held then "touch" else "rm", { "--", path })
  end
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
  return if systemctl.has_processes(properties) then "ExecStop has failed, and processes remain" else nil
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

-- Returns the services that a socket starts, except for those that are resources themselves.
local function services_of_socket(unit: string, properties: { [string]: string }): { string }
  local services = {}
  for _, service in systemctl.units_in(if string.find(unit, "%.socket$") then properties.Triggers else nil) do
    if not pcall(flip.read, marker_of(service)) then
      table.insert(services, service :: string)
    end
  end
  return services
end

local function is_down(properties: { [string]: string }): boolean
  return properties.ActiveState == "inactive" or properties.ActiveState == "failed"
end

-- Returns whether anything of a unit runs, whatever systemd calls its state.
local function is_running(unit: string, properties: { [string]: string }): boolean
  for _, service in services_of_socket(unit, properties) do
    if is_running(service, show(service)) then
      return true
    end
  end
  return not is_down(properties) or systemctl.has_leftovers(properties)
end

-- Lets the daemon watch the main process, and returns whether that has exited already.
local function watch(unit: string, properties: { [string]: string }): boolean
  flip.item_state.set(`invocation of {unit}`, properties.InvocationID)
  return daemon.watch(unit, tonumber(properties.MainPID) or 0)
end

-- Returns one of the `SIGHTS` of `resource_group`.
local function look(unit: string): string
  local invocation = flip.item_state.get(`invocation of {unit}`)
  local properties = show(unit)
  for _ = 1, MAX_EXIT_POLLS do
    if properties.ActiveState ~= "active" or not watch(unit, properties) then
      break
    end
    flip.sleep(EXIT_POLL_INTERVAL)
    properties = show(unit)
  end

  local active = properties.ActiveState
  if has_job(properties) then
    return "pending"
  elseif is_down(properties) then
    return if active == "failed" then "crashed" else "settled"
  end
  local is_between_runs = active == "activating" or active == "deactivating"
  return if is_between_runs or properties.InvocationID ~= invocation then "restarting" else "settled"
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

  if is_down(properties) then
    local may_run = failed_stop(unit, properties) or is_running(unit, properties)
    return if may_run then "failed" else "stopped", why
  elseif active == "activating" or active == "deactivating" then
    return "failed", why
  end

  watch(unit, properties)
  return "running", why
end

local function start(unit: string)
  set_held(show(unit), true)
  -- Otherwise systemd's limit for starts could refuse this one. It also resets `NRestarts`.
  systemctl.run(unit, { "reset-failed" })
  flip.item_state.set(`restarts of {unit}`, 0)

  local ok, why = systemctl.run(unit, { "start" })
  if not ok then
    error(systemctl.with_mount_error(unit, why), 0)
  end

  -- A start also succeeds if a condition of the unit is not met, or if its program has already ended.
  local found, description = state(unit, true)
  if found ~= "running" and found ~= "pending" then
    error(description, 0)
  end
end

-- Returns whether a process is `ancestor`, or was started by it. systemd gives each command a session of its own, which
-- also covers the children whose parent has exited.
local function descends_from(pid: string, ancestor: string): boolean
  while pid ~= ancestor and (tonumber(pid) or 0) > 1 do
    local _, stat = pcall(flip.read, `/proc/{pid}/stat`)
    local parent, session = string.match(stat, "^.*%) %S+ (%d+) %d+ (%d+)")
    pid = if session == ancestor then ancestor else parent or "0"
  end
  return pid == ancestor
end

-- Kills the processes of a unit, except for those of `ExecStop=`. That command may stop something outside of the unit,
-- such as a container.
local function kill(unit: string)
  flip.log.warn(`{unit} has not stopped, and the lease is about to end: killing it`)

  -- Another pass finds what was forked meanwhile. A process that hangs in the kernel needs no second signal.
  local is_signalled: { [string]: boolean } = {}
  repeat
    -- In this order, a command that systemd starts in between is not in the list.
    local pids: { string } = systemctl.processes(show(unit))
    local control_pid = show(unit).ControlPID or "0"
    -- From another PID namespace, each process has the id 0.
    if control_pid == "0" or table.find(pids, "0") then
      break
    end

    local victims: { string } = {}
    for _, pid in pids do
      if not is_signalled[pid] and not descends_from(pid, control_pid) then
        is_signalled[pid] = true
        table.insert(victims, pid)
      end
    end
    if #victims == 0 and #pids > 0 then
      return
    end
    -- A daemon with a `user` may not signal them itself. Then none is spared.
  until #victims == 0 or flip.exec("/bin/sh", { "-c", KILL, "sh", table.unpack(victims) }) ~= 0

  systemctl.run(unit, { "kill", "--signal=KILL" })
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

-- Returns whether a stopped unit has no processes left, within this share of the hook's time.
local function await_exit(unit: string, share: number): boolean
  local reserve = flip.time_left() * (1 - share)
  while systemctl.has_leftovers(show(unit)) do
    if flip.time_left() <= reserve + LEFTOVER_POLL_INTERVAL then
      return false
    end
    flip.sleep(LEFTOVER_POLL_INTERVAL)
  end
  return true
end

-- systemd gives up on processes that outlast `TimeoutStopSec=`, if it must not kill them or cannot.
local function end_leftovers(unit: string, properties: { [string]: string })
  if not systemctl.has_leftovers(properties) then
    return
  end
  flip.log.warn(`{unit} is stopped, but its processes have not exited: waiting for them`)

  local wants_no_kill = properties.SendSIGKILL == "no" or systemctl.keeps_survivors(properties)
  if not wants_no_kill then
    systemctl.run(unit, { "kill", "--signal=KILL" })
  elseif flip.reason == "lease_lost" and not await_exit(unit, GRACE_SHARE) then
    kill(unit)
  end

  if not await_exit(unit, LAST_WAIT_SHARE) then
    error(`{unit} is stopped, but its processes have not exited; see systemctl status {unit}`, 0)
  end
end

local function stop(unit: string)
  local properties = show(unit)
  set_held(properties, false)
  daemon.watch(unit, 0)

  local is_queued = has_job(properties)
  if not is_queued and waits_for_flip(properties) then
    -- This also stops the units that depend on it, which the next command would leave running.
    is_queued = systemctl.run(unit, { "stop", "--no-block" })
  end

  -- A queued stop, as at a shutdown, may be ordered after that of flip, which waits for this hook.
  local words = if is_queued then { "stop", "--job-mode=ignore-dependencies" } else { "stop" }

  -- Only a timeout raises an error.
  if flip.reason == "lease_lost" and not pcall(systemctl.run, unit, words, flip.time_left() * GRACE_SHARE) then
    kill(unit)
  end

  local ok, why = systemctl.run(unit, words)
  properties = show(unit)
  if is_down(properties) then
    end_leftovers(unit, properties)
    for _, service in services_of_socket(unit, properties) do
      stop(service)
    end
  end

  local left_running = failed_stop(unit, properties)
  if left_running or (not ok and state(unit, true) ~= "stopped") then
    error(left_running or systemctl.with_mount_error(unit, why), 0)
  end
end

local function new(spec: Settings, context: any): any
  local unit = spec.unit
  -- A pattern would stop all units that match it.
  if type(unit) ~= "string" or not string.match(unit, "^[%w:_.@\\-]+$") then
    error("`unit` must be the name of one unit, such as nginx or srv-db.mount", 0)
  end

  local probed = {}
  return {
    is_address = false,
    -- A network file system may be meant to be mounted everywhere.
    is_exclusive = not string.find(unit, "%.mount$") and not string.find(unit, "%.automount$"),
    state = function(is_probe: boolean) return state(unit, is_probe) end,
    probe = function(): boolean
      probed = show(unit)
      return is_running(unit, probed) or failed_stop(unit, probed) ~= nil
    end,
    -- A unit that was running when it got its drop-in has got the marker too.
    on_absent = function() set_held(probed, false) end,
    look = function() return look(unit) end,
    start = function() start(unit) end,
    stop = function() stop(unit) end,
    confirm = function() set_held(show(unit), true) end,
    preflight = function() unit_preflight.preflight(unit) end,
  }
end

return { keys = { "unit" }, new = new, name_of = function(spec: Settings): string return tostring(spec.unit) end }
