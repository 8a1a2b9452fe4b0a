-- Asks systemd and its cgroups about a unit, for `systemd_unit` and `unit_preflight`.

type Properties = { [string]: string }

local PROPERTIES = "--property=Id,LoadState,ActiveState,SubState,Result,Job,NRestarts,UnitFileState,ControlPID,Before,"
  .. "Type,ExecStart,ExecStop,ControlGroup,ConsistsOf,Wants,MainPID,ExecMainPID,InvocationID,KillMode,SendSIGKILL,"
  .. "Triggers,WantedBy,RequiredBy,BoundBy,UpheldBy"
-- Where the hierarchy of systemd is, with cgroups of version 2, mixed, or of version 1.
local CGROUP_ROOTS = { "/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd" }

-- Returns whether systemctl has succeeded, and its output or its error.
local function run(unit: string, words: { string }, timeout: number?): (boolean, string)
  local arguments = { "--no-ask-password", table.unpack(words) }
  table.insert(arguments, "--")
  table.insert(arguments, unit)

  local code, stdout, stderr = flip.exec("systemctl", arguments, { timeout = timeout })
  return code == 0, if code == 0 then stdout else string.match(stderr, "[^\n]+") or `systemctl exited with {code}`
end

local function show(unit: string): Properties
  local ok, output = run(unit, { "show", PROPERTIES })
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

-- Returns the units that a property lists. systemd quotes a name that has a backslash.
local function units_in(property: string?): { string }
  local units = {}
  for word in string.gmatch(property or "", "%S+") do
    local quoted = string.match(word :: string, '^"(.*)"$')
    table.insert(units, if quoted then (string.gsub(quoted, "\\\\", "\\")) else word :: string)
  end
  return units
end

local function has_job(properties: Properties): boolean
  return (tonumber(properties.Job) or 0) > 0
end

-- Returns a file of a unit's cgroup; empty if there is none.
local function read_cgroup(properties: Properties, file: string): string
  for _, root in if (properties.ControlGroup or "") == "" then {} else CGROUP_ROOTS do
    local is_readable, text = pcall(flip.read, `{root}{properties.ControlGroup}/{file}`)
    if is_readable and text ~= "" then
      return text
    end
  end
  return ""
end

local function has_processes(properties: Properties): boolean
  -- The second file also covers the cgroups below, but version 1 lacks it.
  return read_cgroup(properties, "cgroup.procs") ~= ""
    or string.find(read_cgroup(properties, "cgroup.events"), "populated 1") ~= nil
end

-- Returns the ids of the processes in a unit's cgroup, and in those below it.
local function processes(properties: Properties): { string }
  for _, root in if (properties.ControlGroup or "") == "" then {} else CGROUP_ROOTS do
    local folder = `{root}{properties.ControlGroup}`
    if pcall(flip.read, `{folder}/cgroup.procs`) then
      local _, pids = flip.exec("find", { folder, "-name", "cgroup.procs", "-exec", "cat", "{}", "+" })
      return if pids == "" then {} else string.split(string.sub(pids, 1, -2), "\n")
    end
  end
  return {}
end

-- sshd and Docker ask for that, so that their sessions and containers outlive a restart.
local function keeps_survivors(properties: Properties): boolean
  return properties.KillMode == "process" or properties.KillMode == "none"
end

-- Returns whether a unit has processes that its stop has to end.
local function has_leftovers(properties: Properties): boolean
  if keeps_survivors(properties) then
    return table.find(string.split(read_cgroup(properties, "cgroup.procs"), "\n"), properties.ExecMainPID) ~= nil
  end
  return has_processes(properties)
end

-- Returns the last error of `mount` or `umount`, because systemctl only says that the job has failed.
local function with_mount_error(unit: string, why: string): string
  if not string.find(unit, "%.mount$") then
    return why
  end

  local arguments = { "--quiet", "--output=cat", "--since=-30s", "--lines=20", `--unit={unit}` }
  local options: ExecOptions = { timeout = 2000 }
  local has_run, _, journal = pcall(flip.exec, "journalctl", arguments, options)
  local cause = nil
  for line in string.gmatch(if has_run then `\n{journal}` else "", "\n(u?mount[%w.]*[: ][^\n]+)") do
    cause = line
  end
  return cause or why
end

return {
  run = run,
  show = show,
  units_in = units_in,
  has_job = has_job,
  processes = processes,
  has_processes = has_processes,
  has_leftovers = has_leftovers,
  keeps_survivors = keeps_survivors,
  with_mount_error = with_mount_error,
}
