-- Requests to a provider's API.
--
-- A failure that may pass ends the call with `flip.later`, because another server would fare no better:
-- no answer, 429 and 5xx. Any other one is an error, so that the next server gets its turn.

local queue = require("@flip/queue")

-- A request that got lost is repeated after this many milliseconds.
local FIRST_TIMEOUT = 3000
-- For this many seconds after such a timeout, requests to the host get the rest of their hook's time.
local SLOW_HOST_TTL = 3600
-- A host that has not failed for this many seconds begins again with the shortest pause.
local FAILURE_TTL = 120

local TRANSIENT_ERRORS: { [string]: boolean } = { connection = true, timeout = true }

local api = {}

-- Returns the host and the port of a URL, without a login.
local function host_of(url: string): string
  local authority = string.match(url, "^%a+://([^/]*)") or ""
  return string.match(authority, "[^@]*$") or ""
end

local function is_listed(list: { any }?, value: any): boolean
  return list ~= nil and table.find(list, value) ~= nil
end

-- Returns the provider's own words in an answer that reports an error.
local function message_of(answer: Response): string
  local in_json = string.match(answer.body, '"message":%s*"(.-[^\\])"')
  local message = in_json or string.match(answer.body, "<Message>(.-)</Message>")
  return message or string.sub(answer.body, 1, 200)
end

local function describe(name: string, answer: Response): string
  local message = message_of(answer)
  return if message == "" then `{name} answered {answer.status}` else `{name} answered {answer.status}: {message}`
end

-- Returns a setting that must be there.
function api.need(config: Settings, name: string): any
  local value = config[name]
  if value == nil or value == "" then
    error(`\`{name}\` is missing in the settings`, 0)
  end
  return value
end

-- Returns the content of the file under NAME_file, else the setting NAME, else a variable of the
-- daemon's environment. Settings go to all servers, and files do not.
function api.secret(config: Settings, name: string, variable: string?): string
  local file = config[name .. "_file"]
  local value = config[name]
  -- These functions are not for other scripts.
  local daemon = flip :: any
  if file then
    value = string.match(daemon.read_text(file), "^%s*(.-)%s*$")
  elseif not value and variable then
    value = flip.env(variable)
  end
  local secret = api.need({ [name] = value }, name)

  -- `flip hook run` keeps it out of its output.
  daemon.note_secret(tostring(secret))
  return secret
end

-- For `validate_config`: raises an error if one of these settings is there, but is no URL.
function api.validate_urls(config: Settings, names: { string })
  for _, name in names do
    local url = config[name]
    if url ~= nil and not string.match(tostring(url), "^https?://[^/]") then
      error(`\`{name}\` must be a URL that begins with http:// or https://`, 0)
    end
  end
end

-- Counts a request against a budget that all scripts of this daemon share. Returns false if more than
-- `limit` have been counted in this window of `seconds`.
function api.spend(budget: string, limit: number, seconds: number): boolean
  return flip.state.incr(`api: budget of {budget}`, 1, seconds) <= limit
end

-- Returns the milliseconds until the next try. They grow from 0.3 s while the host keeps failing.
local function pause_after_failure(host: string, retry_after: string?): number
  local key = `api: {host} fails since`
  local since = flip.state.get(key) or os.clock()
  flip.state.set(key, since, FAILURE_TTL)

  local pause = (300 + (os.clock() - since) * 60) * (1 + math.random() / 2)
  local requested = (tonumber(retry_after or "") or 0) * 1000
  return math.min(math.max(requested, pause), 3600000)
end

-- Ends the call, and asks for another one.
function api.back_off(url: string, why: string, retry_after: string?): never
  return flip.later(pause_after_failure(host_of(url), retry_after), why)
end

local function give_up_or_wait(retry: boolean?, pause: number, why: string): never
  if retry == false then
    error(why, 0)
  end
  return flip.later(pause, why)
end

-- The default timeout is 3 s, or the rest of the hook's time if the host or its name server has been slower.
local function send(request: Request): (Response?, string?, HttpErrorKind?)
  local slow_key = `api: {host_of(request.url)} is slow`
  if not request.timeout then
    request = table.clone(request)
    request.timeout = FIRST_TIMEOUT
    if flip.state.get(slow_key) then
      -- A tenth is kept for ending in order.
      request.timeout = math.max(math.floor(flip.time_left() * 0.9), FIRST_TIMEOUT)
    end
  end

  local sent_at = os.clock()
  local answer, why, kind = flip.try_http(request)
  if (os.clock() - sent_at) * 1000 >= FIRST_TIMEOUT then
    flip.state.set(slow_key, true, SLOW_HOST_TTL)
  end
  return answer, why, kind
end

local function throttled_key(host: string): string
  return `api: {host} is throttled`
end

-- The limit is the account's, so after a 429 the other items wait as well.
local function leave_if_throttled(host: string, retry: boolean?)
  local throttled = flip.state.get(throttled_key(host))
  if throttled then
    give_up_or_wait(retry, throttled.pause, throttled.why)
  end
end

-- Returns the answer; or nil and the kind of an error that `accept` lists.
local function exchange(name: string, request: Request, accept: { any }?, retry: boolean?): (Response?, string?)
  local host = host_of(request.url)
  local method = request.method or "GET"

  leave_if_throttled(host, retry)
  queue.wait(name, method ~= "GET" and method ~= "HEAD")
  -- A request ahead in the queue may have got a 429.
  leave_if_throttled(host, retry)

  local answer, error_text, kind = send(request)
  if not answer then
    local why = `{name}: {string.gsub(error_text or "", "^http: ", "")}`
    if is_listed(accept, kind) then
      return nil, kind
    elseif not TRANSIENT_ERRORS[kind or ""] then
      error(why, 0)
    end
    return give_up_or_wait(retry, pause_after_failure(host, nil), why), nil
  end

  if (answer.status == 429 or answer.status >= 500) and not is_listed(accept, answer.status) then
    local pause, why = pause_after_failure(host, answer.headers["retry-after"]), describe(name, answer)
    if answer.status == 429 then
      flip.state.set(throttled_key(host), { pause = pause, why = why }, pause / 1000)
      queue.slow_down(name)
    end
    give_up_or_wait(retry, pause, why)
  elseif answer.status < 400 then
    flip.state.set(`api: {host} fails since`, nil)
  end
  return answer, nil
end

-- Like flip.http. `name` stands for the provider in messages, and names its queue. `accept` lists the statuses
-- of 429 and 5xx that the caller handles itself. With `retry` false, each failure is an error that `pcall`
-- catches.
function api.request(name: string, request: Request, accept: { number }?, retry: boolean?): Response
  local answer = exchange(name, request, accept :: any, retry)
  return answer :: Response
end

-- Sends and returns JSON. `options` are those of flip.http, and: `name` and `retry`, as above; `token` for a
-- bearer token; `accept`, the statuses beside 2xx and the kinds of errors that the caller handles. The
-- second result is the status, or that kind.
function api.json(method: string, url: string, body: any?, options: JsonOptions?): (any, any)
  local request: any = table.clone((options or {}) :: any)
  local name, accept, retry, token = request.name, request.accept, request.retry, request.token
  request.name, request.accept, request.retry, request.token = nil, nil, nil, nil
  name = name or (if host_of(url) == "" then "the API" else host_of(url))

  local headers: { [string]: any } = {}
  headers["content-type"] = body and "application/json"
  headers.authorization = token and `Bearer {token}`
  for key, value in (request.headers or {}) :: { [string]: string } do
    headers[string.lower(key)] = value
  end

  request.method, request.url, request.headers = method, url, headers
  request.body = body and flip.json.encode(body)
  local answer, kind = exchange(name, request, accept, retry)
  if not answer then
    return nil, kind
  elseif answer.status >= 300 and not is_listed(accept, answer.status) then
    error(describe(name, answer), 0)
  end

  local is_json, value = pcall(flip.json.decode, answer.body)
  if is_json then
    return value, answer.status
  end

  -- A word such as `ok` is a success. JSON that was cut off, or a proxy's page, is not.
  if answer.status < 300 and string.match(answer.body, "^%s*[<{%[]") then
    error(`{name} answered {answer.status}, but not with JSON: {string.sub(answer.body, 1, 200)}`, 0)
  end
  return nil, answer.status
end

return api
