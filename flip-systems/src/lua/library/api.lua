-- Requests to a provider's API. No answer, 429 and 5xx end the call with `flip.later`.

-- A request that got lost is repeated after this many milliseconds.
local FIRST_TIMEOUT = 3000
-- For this many seconds after such a timeout, requests to the host get the rest of their hook's time.
local SLOW_HOST_TTL = 3600

local api = {}

-- Each call of a hook loads this module anew.
local loaded_at = os.clock()

-- Returns the milliseconds that this hook may still wait. A tenth is kept for ending in order.
local function time_left()
  local limit = (flip.timeout or 0) * 0.9
  return math.floor(limit - (os.clock() - loaded_at) * 1000)
end

-- Returns a setting that must be there.
function api.need(config, name)
  local value = config[name]
  if value == nil or value == "" then error(`\`{name}\` is missing in the settings`, 0) end
  return value
end

-- Returns the content of the file under NAME_file, else the setting NAME, else a variable of the
-- daemon's environment. Settings go to all servers, and files do not.
function api.secret(config, name, variable)
  local file = config[name .. "_file"]
  local value = if file then flip.read(file):match("^%s*(.-)%s*$") else config[name] or variable and flip.env(variable)
  return api.need({ [name] = value }, name)
end

-- Ends the call, and asks for another one. The pause grows from 0.3 s while the host keeps failing.
function api.back_off(url, why, retry_after)
  local since = flip.cached(`api: {url:match("^%a+://([^/]*)")} fails`, 120, os.clock)
  local pause = (300 + (os.clock() - since) * 60) * (1 + math.random() / 2)
  return flip.later(math.clamp((tonumber(retry_after) or 0) * 1000, pause, 3600000), why)
end

-- Like flip.http. The default timeout is 3 s, or the rest of the hook's time if the host or its name
-- server has been slower. `name` stands for the provider in messages. `accept` lists statuses that
-- the caller handles itself.
function api.request(name, request, accept)
  local slow_host = `api: {request.url:match("^%a+://([^/]*)")} is slow`
  if not request.timeout then
    local is_slow = flip.cached(slow_host, SLOW_HOST_TTL)
    request = table.clone(request)
    request.timeout = if is_slow then math.max(time_left(), FIRST_TIMEOUT) else FIRST_TIMEOUT
  end

  local sent_at = os.clock()
  local ok, answer = pcall(flip.http, request)
  if (os.clock() - sent_at) * 1000 >= FIRST_TIMEOUT then
    flip.cached(slow_host, 0, function() return true end)
  end

  if not ok then return api.back_off(request.url, `{name}: {answer:match("http: (.*)") or answer}`) end
  if (answer.status == 429 or answer.status >= 500) and not table.find(accept or {}, answer.status) then
    return api.back_off(request.url, `{name} answered {answer.status}`, answer.headers["retry-after"])
  end
  return answer
end

-- Sends and returns JSON. `options` are those of flip.http, and: `name`; `token` for a bearer token;
-- `accept`, a list of statuses beside 2xx that are no error. The second result is the status.
function api.json(method, url, body, options)
  local request = table.clone(options or {})
  local name, accept = request.name or url:match("^%a+://([^/]*)"):match("[^@]*$"), request.accept or {}
  local headers = { ["content-type"] = body and "application/json", authorization = request.token and `Bearer {request.token}` }
  for key, value in request.headers or {} do headers[key] = value end
  request.name, request.accept, request.token = nil, nil, nil
  request.method, request.url, request.headers, request.body = method, url, headers, body and flip.json.encode(body)
  local answer = api.request(name, request, accept)
  if answer.status >= 300 and not table.find(accept, answer.status) then
    error(`{name} answered {answer.status}: {answer.body:match('"message":%s*"(.-[^\\])"') or answer.body:sub(1, 200)}`, 0)
  end
  return if answer.body == "" then nil else flip.json.decode(answer.body), answer.status
end

return api
