-- A client for the API of Kubernetes. Without settings it uses the service account of its pod.

local api, encode = require("@flip/api"), require("@flip/encode")

local ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
local WATCH_SECONDS = 60

local kube = {}

-- Like api.json, for a path of the API server.
function kube.request(config, method, path, body, options)
  local server, ca_file, token_file = config.api_server, config.ca_file, config.kube_token_file or config.token_file
  if not server then
    local host = flip.env("KUBERNETES_SERVICE_HOST") or api.need(config, "api_server")
    server = `https://{if host:find(":") then `[{host}]` else host}:{flip.env("KUBERNETES_SERVICE_PORT") or 443}`
  end
  if not token_file and not config.cert_file then
    ca_file, token_file = ca_file or `{ACCOUNT}/ca.crt`, `{ACCOUNT}/token`
  end
  options = options or {}
  options.name, options.ca_file, options.cert_file, options.key_file = "Kubernetes", ca_file, config.cert_file, config.key_file
  options.token = token_file and api.secret({ token_file = token_file }, "token")
  options.headers = if method == "PATCH" then { ["content-type"] = "application/merge-patch+json" } else nil
  return api.json(method, server .. path, body, options)
end

-- Returns all objects of a resource, and the version of that list.
function kube.list(config, path, query)
  local all, page = {}, table.clone(query)
  -- An answer may have 1 MiB.
  page.limit = 100
  while true do
    local answer = kube.request(config, "GET", `{path}?{encode.form(page)}`)
    table.move(answer.items, 1, #answer.items, #all + 1, all)
    page["continue"] = answer.metadata["continue"]
    if (page["continue"] or "") == "" then return all, answer.metadata.resourceVersion end
  end
end

-- Returns true as soon as such a list differs from this version, and false after a minute.
function kube.wait_for_change(config, path, query, version)
  local watch = table.clone(query)
  watch.watch, watch.resourceVersion, watch.timeoutSeconds = 1, version, WATCH_SECONDS
  local options = { lines = 1, timeout = WATCH_SECONDS * 1000 + 5000, accept = { 410 } }
  return kube.request(config, "GET", `{path}?{encode.form(watch)}`, nil, options) ~= nil
end

-- Replaces parts of an object's status. Returns false if the object has changed since it was read.
function kube.set_status(config, resource, object, status)
  local meta = object.metadata
  local path = `/api/v1/namespaces/{meta.namespace}/{resource}/{meta.name}/status`
  local patch = { metadata = { resourceVersion = meta.resourceVersion }, status = status }
  return select(2, kube.request(config, "PATCH", path, patch, { accept = { 404, 409 } })) == 200
end

-- Writes a warning to the log, and as an event that `kubectl describe` shows, once in ten minutes.
function kube.warn(config, kind, object, reason, message)
  local meta = object.metadata
  flip.cached(`kubernetes: {meta.uid} {message}`, 600, function()
    flip.log.warn(`{kind} {meta.namespace}/{meta.name}: {message}`)
    local now = os.date("!%Y-%m-%dT%H:%M:%SZ")
    kube.request(config, "POST", `/api/v1/namespaces/{meta.namespace}/events`, {
      metadata = { generateName = `{meta.name}.` },
      involvedObject = { apiVersion = "v1", kind = kind, namespace = meta.namespace, name = meta.name, uid = meta.uid },
      type = "Warning", reason = reason, message = message, source = { component = "flip" },
      firstTimestamp = now, lastTimestamp = now, count = 1,
    }, { accept = { 403, 404 } })
    return true
  end)
end

return kube
