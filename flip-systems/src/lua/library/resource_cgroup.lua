-- The processes that an agent or a command of a service has started. They live in a cgroup below that of `flip-host@`,
-- so that they can be killed when the lease is lost, like those of a unit.

-- The share of the time left that a resource gets to stop gracefully when the lease ends.
local GRACE_SHARE = 0.8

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
local KILL = FIND .. [[
while [ -d "$group" ] && pids=$(cat "$group/cgroup.procs") && [ -n "$pids" ]; do
  kill -KILL $pids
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
  if not context.is_services then
    return context.exec
  end
  return function(program, arguments, options)
    return context.exec("/bin/sh", { "-c", ENTER, name_of(context), program, table.unpack(arguments) }, options)
  end
end

-- Calls a resource's stop with its timeout. When the lease is lost, nothing of the resource may outlast that.
local function stop(context: any, attempt: (timeout: number) -> ())
  if not context.is_services or flip.reason ~= "lease_lost" then
    return attempt(flip.time_left())
  end

  local has_stopped, why = pcall(attempt, flip.time_left() * GRACE_SHARE)
  if not has_stopped then
    flip.log.warn(`{why}; the lease is about to end: killing what the resource has started`)
  end
  context.exec("/bin/sh", { "-c", KILL, name_of(context) })
  if not has_stopped then
    attempt(flip.time_left())
  end
end

return { GRACE_SHARE = GRACE_SHARE, starter = starter, stop = stop }
