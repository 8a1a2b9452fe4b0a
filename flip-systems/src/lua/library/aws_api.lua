-- The metadata service of EC2 (version 2), and requests with AWS Signature Version 4.

local api, encode, xml = require("@flip/api"), require("@flip/encode"), require("@flip/xml")

-- Errors with status 400 that mean "later".
local TRANSIENT = { Throttling = true, PriorRequestNotComplete = true, RequestLimitExceeded = true, IncorrectState = true }

local aws = {}

-- Returns an entry of this instance's metadata, or nil if there is none.
function aws.metadata(config, path)
  local base = config.metadata or flip.env("AWS_EC2_METADATA_SERVICE_ENDPOINT") or "http://169.254.169.254"
  local function ask(method, rest, headers)
    local answer = api.request("the metadata service", { method = method, url = `{base:gsub("/$", "")}/latest/{rest}`, headers = headers })
    if answer.status == 404 and method == "GET" then return nil end
    if answer.status == 401 then flip.cached(`aws: token of {base}`, 0) end
    if answer.status ~= 200 then error(`the metadata service answered {answer.status}`, 0) end
    return answer.body
  end
  local token = flip.cached(`aws: token of {base}`, 3600, function()
    return ask("PUT", "api/token", { ["x-aws-ec2-metadata-token-ttl-seconds"] = "7200" })
  end)
  return ask("GET", `meta-data/{path}`, { ["x-aws-ec2-metadata-token"] = token })
end

-- Like aws.metadata, for an entry that does not change while the instance runs.
function aws.fact(config, path)
  return flip.cached(`aws: {config.metadata} {path}`, math.huge, function() return aws.metadata(config, path) end)
end

-- The keys of the settings, else those of the environment, else those of the instance's role.
local function credentials(config)
  if config.access_key or flip.env("AWS_ACCESS_KEY_ID") then
    return {
      AccessKeyId = api.secret(config, "access_key", "AWS_ACCESS_KEY_ID"),
      SecretAccessKey = api.secret(config, "secret_key", "AWS_SECRET_ACCESS_KEY"),
      Token = if config.access_key then nil else flip.env("AWS_SESSION_TOKEN"),
    }
  end
  -- AWS has new keys ready five minutes before the old ones expire.
  return flip.cached(`aws: keys of {config.metadata}`, 240, function()
    local role = aws.metadata(config, "iam/security-credentials/")
    local keys = role and aws.metadata(config, `iam/security-credentials/{role}`)
    return flip.json.decode(keys or error("this instance has no IAM role, and `access_key` is not set", 0))
  end)
end

local function sign(request, service, region, keys)
  local host, path, query = request.url:match("^https?://([^/]+)([^?]*)%??(.*)$")
  local time = os.date("!%Y%m%dT%H%M%SZ")
  local scope = `{time:sub(1, 8)}/{region}/{service}/aws4_request`
  local names, fields = "host;x-amz-date", `host:{host}\nx-amz-date:{time}\n`
  if keys.Token then
    names, fields = `{names};x-amz-security-token`, `{fields}x-amz-security-token:{keys.Token}\n`
  end
  local canonical = table.concat({ request.method, path, query, fields, names, flip.sha256(request.body or "") }, "\n")
  local key = "AWS4" .. keys.SecretAccessKey
  for _, part in scope:split("/") do key = flip.hmac_sha256(key, part) end
  local signature = flip.hex(flip.hmac_sha256(key, `AWS4-HMAC-SHA256\n{time}\n{scope}\n{flip.sha256(canonical)}`))
  request.headers["x-amz-date"], request.headers["x-amz-security-token"] = time, keys.Token
  request.headers.authorization = `AWS4-HMAC-SHA256 Credential={keys.AccessKeyId}/{scope}, SignedHeaders={names}, Signature={signature}`
end

-- Signs and sends a request, and returns the body. The query of its URL must come from encode.form.
function aws.request(config, name, service, region, request)
  request.headers, request.proxy = request.headers or {}, config.proxy
  sign(request, service, region, credentials(config))
  local answer = api.request(name, request)
  if answer.status == 200 then return answer.body end
  local code = xml.find(answer.body, "Code")
  local why = `{name} answered {answer.status}: {xml.find(answer.body, "Message") or answer.body:sub(1, 200)}`
  if TRANSIENT[code] then return api.back_off(request.url, why) end
  error(if code then `{why} ({code})` else why, 0)
end

-- Calls an action of EC2 in this instance's region.
function aws.ec2(config, action, fields)
  local region = config.region or aws.fact(config, "placement/region")
  local domain = if region:match("^cn%-") then "amazonaws.com.cn" else "amazonaws.com"
  fields.Action, fields.Version = action, "2016-11-15"
  return aws.request(config, "EC2", "ec2", region, {
    method = "POST",
    url = `{config.endpoint or `https://ec2.{region}.{domain}`}/`,
    headers = { ["content-type"] = "application/x-www-form-urlencoded" },
    body = encode.form(fields),
  })
end

return aws
