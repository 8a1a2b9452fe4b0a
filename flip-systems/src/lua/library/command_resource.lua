-- A pair of commands as a resource of `resource_group`. Each is a line for a shell, or a program with its arguments.

local resource_cgroup = require("@flip/resource_cgroup")

local daemon = (flip :: any).group

local KEYS = { "start", "stop", "monitor" }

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

local function new(spec: Settings, context: any): any
  for _, key in KEYS do
    if not is_command(spec[key]) and (spec[key] ~= nil or key ~= "monitor") then
      error(`\`{key}\` must be a line for a shell, or an array of a program and its arguments`, 0)
    end
  end

  -- Returns why the command has failed; nil if it has not.
  local function run(key: string, timeout: number?): string?
    local words = words_of(spec[key])
    local env = { FLIP_ITEM = flip.item, FLIP_TOKEN = flip.token :: any }
    local exec = if key == "start" then resource_cgroup.starter(context) else context.exec
    local code, _, stderr = exec(words[1], { table.unpack(words, 2) }, { env = env, timeout = timeout, tail = true })
    local last_line = string.match(stderr, "([^\n]+)%s*$")
    return if code == 0 then nil else `{key} exited with {code}{if last_line then `: {last_line}` else ""}`
  end

  local function must_run(key: string, timeout: number?)
    local why = run(key, timeout)
    if why then
      error(why, 0)
    end
  end

  return {
    is_address = false,
    state = function(_: boolean): (string, string?)
      if spec.monitor == nil then
        return daemon.get(context.id) or "stopped", "it was not started"
      end
      local why = run("monitor")
      return if not why then "running" elseif daemon.get(context.id) then "failed" else "stopped", why
    end,
    start = function()
      -- A start that fails may leave something for `stop`.
      daemon.set(context.id, "failed")
      must_run("start")
      daemon.set(context.id, "running")
    end,
    stop = function()
      resource_cgroup.stop(context, function(timeout: number) must_run("stop", timeout) end)
      daemon.set(context.id, nil)
    end,
    -- This fails if root has not allowed the host's context.
    preflight = function() context.exec("true", {}) end,
  }
end

local function name_of(spec: Settings): string
  local start: any = spec.start
  local program = if type(start) == "table" then tostring(start[1]) else string.match(tostring(start), "%S+")
  return string.match(program or "", "[^/]+$") or "command"
end

return { keys = KEYS, new = new, name_of = name_of }
