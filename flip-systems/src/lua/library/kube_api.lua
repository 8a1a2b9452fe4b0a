-- A client for the API of Kubernetes. Without settings it uses the service account of its pod.

local api = require("@flip/api")
local encode = require("@flip/encode")

local ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
local WATCH_SECONDS = 60
local MAX_PAGE_SIZE = 100

local kube = {}

-- Returns the URL of the API server, the bearer token if there is one, and the files for TLS.
local function connection(config: Settings): (string, string?, any)
  local server = config.api_server
  if not server then
    local host = flip.env("KUBERNETES_SERVICE_HOST") or api.need(config, "api_server")
    local port = flip.env("KUBERNETES_SERVICE_PORT") or "443"
    server = if string.find(host, ":") then `https://[{host}]:{port}` else `https://{host}:{port}`
  end

  local files = { ca_file = config.ca_file, cert_file = config.cert_file, key_file = config.key_file }
  local token_file = config.kube_token_file or config.token_file
  if not token_file and not config.cert_file then
    files.ca_file = files.ca_file or `{ACCOUNT}/ca.crt`
    token_file = `{ACCOUNT}/token`
  end
  return server, token_file and api.secret({ token_file = token_file }, "token"), files
end

-- Like api.json, for a path of the API server.
function kube.request(config: Settings, method: string, path: string, body: any?, options: JsonOptions?): (any, any)
  local server, token, all = connection(config)
  all.name, all.token = "Kubernetes", token
  if method == "PATCH" then
    all.headers = { ["content-type"] = "application/merge-patch+json" }
  end

  for key, value in (options or {}) :: Settings do
    all[key] = value
  end
  return api.json(method, server .. path, body, all)
end

-- Returns a page as `kubectl get` prints it, which is small even if its objects are not.
local function page_as_table(config: Settings, path: string, query: Settings): any
  local without_objects = table.clone(query)
  without_objects.includeObject = "None"

  local headers = { accept = "application/json;as=Table;v=v1;g=meta.k8s.io" }
  return (kube.request(config, "GET", `{path}?{encode.form(without_objects)}`, nil, { headers = headers }))
end

-- Returns all objects of a resource, and the version of that list.
function kube.list(config: Settings, path: string, query: Settings, options: ListOptions?): (any, string)
  local how: ListOptions = options or {}
  local accept: { any } = if how.is_optional then { "too_large", 403 } else { "too_large" }
  local all = {}
  local page = table.clone(query)
  page.limit = MAX_PAGE_SIZE

  while true do
    local answer, status = kube.request(config, "GET", `{path}?{encode.form(page)}`, nil, { accept = accept })
    if status == 403 then
      return nil, ""
    elseif status == "too_large" and page.limit > 1 then
      page.limit = math.max(page.limit // 4, 1)
      continue
    elseif status == "too_large" then
      answer = page_as_table(config, path, page)
      local cells = answer.rows[1].cells
      flip.log.warn(`{path}: {cells[1]} is too large to read`)
      if how.summarize_row then
        table.insert(all, how.summarize_row(cells))
      end
    end

    for _, object in answer.items or {} do
      table.insert(all, if how.summarize then how.summarize(object) else object)
    end
    if (answer.metadata["continue"] or "") == "" then
      return all, answer.metadata.resourceVersion
    end
    page["continue"] = answer.metadata["continue"]
    page.limit = math.min(page.limit * 2, MAX_PAGE_SIZE)
  end
end

-- Watches several lists at once. Returns the position of the first one that changes, and its event; or
-- nil after `seconds`. The type of the event is "ERROR" if the list has to be read again.
function kube.next_event(config: Settings, watches: { Watch }, seconds: number): (number?, any)
  local server, token, files = connection(config)
  local requests: { Request } = {}
  for _, watch in watches do
    local query = table.clone(watch.query)
    query.watch, query.resourceVersion, query.timeoutSeconds = 1, watch.version, seconds

    local request: Request = table.clone(files)
    request.url = `{server}{watch.path}?{encode.form(query)}`
    request.headers = if token then { authorization = `Bearer {token}` } else nil
    request.lines, request.timeout = 1, seconds * 1000 + 5000
    table.insert(requests, request)
  end

  local position, answer, why, kind = flip.http_any(requests)
  if kind == "too_large" or answer and answer.status == 410 then
    return position, { type = "ERROR" }
  elseif not answer then
    return api.back_off(server, `Kubernetes: {string.gsub(why or "", "^http: ", "")}`)
  elseif answer.status ~= 200 then
    return api.back_off(server, `Kubernetes answered {answer.status} to a watch`, answer.headers["retry-after"])
  elseif answer.body == "" then
    return nil, nil
  end
  return position, flip.json.decode(answer.body)
end

-- Returns true as soon as a list differs from this version, and false after a minute.
function kube.wait_for_change(config: Settings, path: string, query: Settings, version: string): boolean
  local watch: Watch = { path = path, query = query, version = version }
  return kube.next_event(config, { watch }, WATCH_SECONDS) ~= nil
end

-- Replaces parts of an object's status. Returns false if the object has changed since it was read. `retry`
-- is as in api.request.
function kube.set_status(config: Settings, resource: string, object: any, status: any, retry: boolean?): boolean
  local meta = object.metadata
  local path = `/api/v1/namespaces/{meta.namespace}/{resource}/{meta.name}/status`
  local patch = { metadata = { resourceVersion = meta.resourceVersion }, status = status }

  local _, code = kube.request(config, "PATCH", path, patch, { accept = { 404, 409 }, retry = retry })
  return code == 200
end

-- Writes a warning to the log, and as an event that `kubectl describe` shows, once in ten minutes.
function kube.warn(config: Settings, kind: string, object: any, reason: string, message: string)
  local meta = object.metadata
  if not flip.state.add(`kubernetes: {meta.uid} {message}`, true, 600) then
    return
  end
  flip.log.warn(`{kind} {meta.namespace}/{meta.name}: {message}`)

  local now = os.date("!%Y-%m-%dT%H:%M:%SZ")
  local event = {
    metadata = { generateName = `{meta.name}.` },
    involvedObject = { apiVersion = "v1", kind = kind, namespace = meta.namespace, name = meta.name, uid = meta.uid },
    type = "Warning",
    reason = reason,
    message = message,
    source = { component = "flip" },
    firstTimestamp = now,
    lastTimestamp = now,
    count = 1,
  }
  -- The log has it, so an event that fails need not stop the caller.
  local options: JsonOptions = { retry = false }
  pcall(kube.request, config, "POST", `/api/v1/namespaces/{meta.namespace}/events`, event, options)
end

return kube
