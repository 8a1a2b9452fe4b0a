-- The processes that an agent or a command of a service has started. They live in a cgroup below that of `flip-host@`,
-- so that they can be ended after a stop, like those of a unit.

-- The share of the time left that a resource gets to stop gracefully when the lease ends.
local GRACE_SHARE = 0.8
-- A `stop` may return while its process is still shutting down, and a second SIGTERM makes many programs abort that.
local SIGNAL_DELAY = 10000

-- Sets `group` to the cgroup with the name $0, in the hierarchy of systemd. It stays empty in any other unit.
local FIND = [[
own=$(sed -n '/^0::\|:name=systemd:/s,^[^/]*\(/.*/flip-host@[^/]*\)$,\1,p' /proc/self/cgroup | head -n 1) group=
for root in /sys/fs/cgroup /sys/fs/cgroup/unified /sys/fs/cgroup/systemd; do
  [ -n "$own" ] && [ -e "$root$own/cgroup.procs" ] && group=$root$own/$0 && break
done
]]
local ENTER = FIND .. [[
[ -z "$group" ] || { mkdir -p "$group" && echo $$ >"$group/cgroup.procs"; }
exec "$@"
]]
-- Sends the signal $1, if there is one, and waits until all processes have exited. Only SIGKILL is repeated, because a program may
-- start others to clean up.
local SIGNAL = FIND .. [[
signal=$1
while [ -d "$group" ] && pids=$(cat "$group/cgroup.procs") && [ -n "$pids" ]; do
  [ -z "$signal" ] || kill -"$signal" $pids
  [ "$signal" = KILL ] || signal=
  sleep 0.05
done
]]

type Exec = (string, { string }, ExecOptions?) -> (number, string, string)

local function name_of(context: any): string
  local escaped = string.gsub(context.id, "[^%w_-]", function(odd: string) return string.format("%%%02x", string.byte(odd)) end)
  return `resource-{escaped}`
end

-- Returns the `exec` for a resource's start.
local function starter(context: any): Exec
  return function(program, arguments, options)
    return context.exec("/bin/sh", { "-c", ENTER, name_of(context), program, table.unpack(arguments) }, options)
  end
end

-- Returns whether all processes of a resource have exited in time.
local function signal(context: any, name: string, timeout: number): boolean
  return (pcall(context.exec, "/bin/sh", { "-c", SIGNAL, name_of(context), name }, { timeout = timeout }))
end

-- Ends what a resource's stop has left running, such as the workers of a master that has crashed.
local function end_leftovers(context: any)
  local is_planned = flip.reason ~= "lease_lost"
  local may_have_some = is_planned and context.start_result() ~= "not executed"
  if not may_have_some then
    return
  end

  -- In a repair, nothing is left that shuts down by itself.
  local delay = math.min(SIGNAL_DELAY, flip.time_left() / 2)
  local have_exited = flip.reason ~= "drift" and signal(context, "", delay)
  if have_exited or signal(context, "TERM", flip.time_left() * GRACE_SHARE) then
    return
  end

  -- If `flip-host@` is what has failed, only a resource that has started is in doubt.
  local has_context, why = pcall(context.exec, "true", {})
  if not has_context then
    if context.start_result() then
      error(why, 0)
    end
    return
  end

  flip.log.warn("processes are left after the stop, and ignore SIGTERM: killing them")
  if not signal(context, "KILL", flip.time_left() * GRACE_SHARE) then
    error("processes are left after the stop, and cannot be killed", 0)
  end
end

-- Calls a resource's stop with its timeout. When the lease is lost, nothing of the resource may outlast that.
local function stop(context: any, attempt: (timeout: number) -> ())
  if flip.reason ~= "lease_lost" then
    return attempt(flip.time_left())
  end

  local has_stopped, why = pcall(attempt, flip.time_left() * GRACE_SHARE)
  if not has_stopped then
    flip.log.warn(`{why}; the lease is about to end: killing what the resource has started`)
  end
  context.exec("/bin/sh", { "-c", SIGNAL, name_of(context), "KILL" })
  if not has_stopped then
    attempt(flip.time_left())
  end
end

return { GRACE_SHARE = GRACE_SHARE, starter = starter, stop = stop, end_leftovers = end_leftovers }
