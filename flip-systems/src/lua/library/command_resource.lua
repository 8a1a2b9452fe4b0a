-- A pair of commands as a resource of `resource_group`. Each is a line for a shell, or a program with its arguments.

local resource_cgroup = require("@flip/resource_cgroup")

local KEYS = { "start", "stop", "monitor" }
-- The exit codes of a shell for a program that is not executable, and for one that is missing.
local NOT_EXECUTED = { 126, 127 }

-- Prints a line for each program. One that is missing in an empty folder may be on a disk that is not mounted.
local TEST_PROGRAMS = [[
for program; do
  case $program in
    */*) if [ -f "$program" ] && [ -x "$program" ]; then echo ok
      elif [ -e "$program" ]; then echo not executable
      elif [ -n "$(ls -A -- "${program%/*}/" 2>/dev/null)" ]; then echo missing
      else echo out of sight; fi ;;
    *) command -v -- "$program" >/dev/null && echo ok || echo missing ;;
  esac
done
]]

local function words_of(command: any): { string }
  return if type(command) == "string" then { "/bin/sh", "-c", command } else command
end

local function is_command(command: any): boolean
  if type(command) ~= "table" then
    return type(command) == "string" and string.find(command, "%S") ~= nil
  end
  for _, word in command :: { any } do
    if type(word) ~= "string" then
      return false
    end
  end
  return #command > 0
end

-- Returns the program with which a command begins; nil if only a shell could tell.
local function program_of(command: any): string?
  return if type(command) == "table" then command[1] else string.match(`{command} `, "^%s*([%w_./+-]+)[%s;]")
end

local function new(spec: Settings, context: any): any
  for _, key in KEYS do
    if not is_command(spec[key]) and (spec[key] ~= nil or key ~= "monitor") then
      error(`\`{key}\` must be a line for a shell, or an array of a program and its arguments`, 0)
    end
  end

  -- Returns the exit code, and its meaning for the operator.
  local function run(key: string, timeout: number?): (number, string)
    local words = words_of(spec[key])
    local env = { FLIP_ITEM = flip.item, FLIP_TOKEN = flip.token :: any }
    local exec = if key == "start" then resource_cgroup.starter(context) else context.exec
    local code, _, stderr = exec(words[1], { table.unpack(words, 2) }, { env = env, timeout = timeout, tail = true })
    local last_line = string.match(stderr, "([^\n]+)%s*$")
    return code, `{key} exited with {code}{if last_line then `: {last_line}` else ""}`
  end

  -- Returns a line of `TEST_PROGRAMS` for each of `KEYS`. This fails without `flip-host@`.
  local function test_programs(): { string }
    local arguments = { "-c", TEST_PROGRAMS, "sh" }
    for _, key in KEYS do
      table.insert(arguments, spec[key] and program_of(spec[key]) or "true")
    end
    local _, output = context.exec("/bin/sh", arguments)
    return string.split(output, "\n")
  end

  local function start(): string?
    -- The scripts `systemd` and `ocf` have no shell in between, so a missing program is an error of `exec`.
    local has_run, code, why = pcall(run, "start", nil)
    if has_run and code == 0 then
      return nil
    end

    why = if has_run then why else tostring(code)
    local has_tested, results = pcall(test_programs)
    -- The exit code alone is not enough, because a later part of a line may be what is missing.
    local is_unrunnable = (not has_run or table.find(NOT_EXECUTED, code)) and has_tested and results[1] ~= "ok"
    return if is_unrunnable then why else error(why, 0)
  end

  local function stop(timeout: number)
    local code, why = run("stop", timeout)
    if code ~= 0 then
      error(why, 0)
    end
  end

  local function state(_: boolean): (string, string?)
    local result = context.start_result()
    local if_not_running = if result then "failed" else "stopped"
    if spec.monitor == nil then
      return if result == "running" then result else if_not_running, "it was not started"
    end

    local code, why = run("monitor")
    return if code == 0 then "running" else if_not_running, why
  end

  local function probe(): boolean?
    local code = spec.monitor and run("monitor")
    return if code and not table.find(NOT_EXECUTED, code) then code == 0 else nil
  end

  local function preflight(lacks: string)
    local results = test_programs()
    for at, key in KEYS do
      local result = results[at]
      -- An earlier resource may bring the program. An operator who knows that can overrule the test of an edit.
      local may_come = lacks == "anything" and (result == "out of sight" or flip.reason ~= "precheck")
      if result == "not executable" or (result ~= "ok" and not may_come) then
        error(`{key}: {program_of(spec[key])} is {if result == "out of sight" then "missing" else result}`, 0)
      end
    end
  end

  return {
    is_address = false,
    is_per_item = true,
    state = state,
    probe = probe,
    start = start,
    stop = function() resource_cgroup.stop(context, stop) end,
    end_leftovers = function() resource_cgroup.end_leftovers(context) end,
    preflight = preflight,
  }
end

local function name_of(spec: Settings): string
  local start: any = spec.start
  local program = if type(start) == "table" then tostring(start[1]) else string.match(tostring(start), "%S+")
  return string.match(program or "", "[^/]+$") or "command"
end

return { keys = KEYS, new = new, name_of = name_of }
