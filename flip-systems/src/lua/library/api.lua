-- Requests to a provider's API. No answer, 429 and 5xx end the call with `flip.later`.

local api = {}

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

-- Like flip.http, with a timeout of 3 s by default. `name` stands for the provider in messages.
-- `accept` lists statuses that the caller handles itself.
function api.request(name, request, accept)
  request.timeout = request.timeout or 3000
  local ok, answer = pcall(flip.http, request)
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
