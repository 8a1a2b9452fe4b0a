-- The queues in which the calls of a daemon wait for an API: to keep its rate limit, or to share a request.
--
-- They are made of `flip.lock`, which serves its waiters in order. So a call that ends leaves its queue.

type Limit = { per_second: number, burst: number }
-- A call's part of a batch: first its `entry`, and then its `result`.
type Ticket = { entry: any, result: any, is_sent: boolean? }

-- An API whose limit is unknown gets this one, for so many seconds after it has throttled a request.
local FALLBACK_LIMIT: Limit = { per_second = 5, burst = 1 }
local FALLBACK_TTL = 10

-- A batch is sent when no call has joined it for so many milliseconds, or after so many such waits.
local GATHER_DELAY = 40
local MAX_GATHER_ROUNDS = 5
-- The ticket of a call that was cancelled expires after so many seconds.
local TICKET_TTL = 86400

local queue = {}

-- Rate limits ----------------------------------------------------------------------------------------------

local function limit_of(name: string): Limit?
  return flip.state.get(`queue: limit of {name}`) or flip.state.get(`queue: fallback limit of {name}`)
end

-- An API has a token bucket, which is stored as the time at which it is full again.
local function bucket_key(name: string): string
  return `queue: bucket of {name}`
end

function queue.set_limit(name: string, per_second: number, burst: number?)
  if not (per_second > 0 and (burst or 1) >= 1) then
    error("set_limit: expected a rate above 0, and a burst of at least 1", 0)
  end
  flip.state.set(`queue: limit of {name}`, { per_second = per_second, burst = burst or 1 })
end

-- Empties the bucket of an API that has throttled a request, as it does if other clients share its limit.
function queue.slow_down(name: string)
  flip.state.set(`queue: fallback limit of {name}`, FALLBACK_LIMIT, FALLBACK_TTL)
  local limit = limit_of(name) or FALLBACK_LIMIT
  flip.state.set(bucket_key(name), os.clock() + limit.burst / limit.per_second)
end

local function take_token(name: string, limit: Limit)
  local interval = 1 / limit.per_second
  local available_at = (flip.state.get(bucket_key(name)) or 0) - (limit.burst - 1) * interval
  local wait = available_at - os.clock()
  if wait > 0 then
    -- A file of answers skips pauses while the clock stands, so the waits would add up.
    flip.sleep(math.min(wait, interval) * 1000)
  end

  local full_at = math.max(flip.state.get(bucket_key(name)) or 0, os.clock())
  flip.state.set(bucket_key(name), full_at + interval)
end

-- Only the head of a lane joins the next more urgent one. So a write waits behind at most one read.
local function pass_lanes(name: string, limit: Limit, lane: number)
  flip.lock(`queue: lane {lane} of {name}`, function()
    if lane > 1 then
      pass_lanes(name, limit, lane - 1)
    else
      take_token(name, limit)
    end
  end)
end

-- Waits until the API may get a request. Writes come first, then reads, and then the hooks that move nothing.
function queue.wait(name: string, is_write: boolean)
  local limit = limit_of(name)
  if limit then
    local is_background = flip.action == "observe" or flip.action == "preflight"
    pass_lanes(name, limit, if is_background then 3 elseif is_write then 1 else 2)
  end
end

-- Batches --------------------------------------------------------------------------------------------------

local function counter_key(name: string): string
  return `queue: tickets of {name}`
end

-- Names both a ticket's state, and the lock that its call holds while it waits.
local function ticket_key(name: string, number: number): string
  return `queue: ticket {number} of {name}`
end

local function is_locked(key: string): boolean
  return flip.lock(key, function() return false end, function() return true end)
end

-- Waits while further calls join. Returns the number of the last ticket.
local function gather(name: string): number
  for _ = 1, MAX_GATHER_ROUNDS do
    local last = flip.state.get(counter_key(name))
    flip.sleep(GATHER_DELAY)
    if flip.state.get(counter_key(name)) == last then
      break
    end
  end
  return flip.state.get(counter_key(name))
end

-- Sends this call's entry with those of the calls behind it, and returns its own result.
local function send_batch(name: string, own_number: number, own_entry: any, send: ({ any }) -> { any }): any
  local entries: { any }, keys: { string } = { own_entry }, {}
  for number = own_number + 1, gather(name) do
    local key = ticket_key(name, number)
    local ticket: Ticket? = flip.state.get(key)
    -- The item of a call that has ended may belong to another server by now.
    if ticket and not ticket.is_sent and is_locked(key) then
      table.insert(entries, ticket.entry)
      table.insert(keys, key)
    end
  end

  local results = send(entries)
  for at, key in keys do
    flip.state.set(key, { result = results[at + 1], is_sent = true }, TICKET_TTL)
  end
  return results[1]
end

-- Lets the calls that wait under one name share a request. If `send` fails or ends its call, the next call
-- sends the remaining entries.
function queue.batch(name: string, entry: any, send: ({ any }) -> { any }): any
  local number = flip.state.incr(counter_key(name), 1)
  local key = ticket_key(name, number)

  return flip.lock(key, function()
    flip.state.set(key, { entry = entry }, TICKET_TTL)
    return flip.lock(`queue: sender of {name}`, function()
      local ticket: Ticket = flip.state.get(key)
      flip.state.set(key, nil)
      return if ticket.is_sent then ticket.result else send_batch(name, number, entry, send)
    end)
  end)
end

return queue
