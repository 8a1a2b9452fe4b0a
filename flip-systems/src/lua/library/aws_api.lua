-- The metadata service of EC2 (version 2), the sources of credentials, and requests with AWS Signature
-- Version 4.

local api = require("@flip/api")
local encode = require("@flip/encode")
local queue = require("@flip/queue")
local xml = require("@flip/xml")

type Keys = { AccessKeyId: string, SecretAccessKey: string, Token: string?, Expiration: string? }

-- The codes of errors that mean "later". AWS throttles with the status 400 or 503, instead of 429.
local THROTTLED: { [string]: boolean } = { Throttling = true, RequestLimitExceeded = true }
local BUSY: { [string]: boolean } = { PriorRequestNotComplete = true, IncorrectState = true }

-- By the beginning of their regions' names. `region` is the one for which global services are signed.
local PARTITIONS: { [string]: AwsPartition } = {
  ["cn-"] = { domain = "amazonaws.com.cn", region = "cn-northwest-1" },
  ["us-gov-"] = { domain = "amazonaws.com", region = "us-gov-west-1", route53 = "route53.us-gov.amazonaws.com" },
  ["us-iso-"] = { domain = "c2s.ic.gov", region = "us-iso-east-1" },
  ["us-isob-"] = { domain = "sc2s.sgov.gov", region = "us-isob-east-1" },
  ["us-isof-"] = { domain = "csp.hci.ic.gov", region = "us-isof-south-1" },
  ["eu-isoe-"] = { domain = "cloud.adc-e.uk", region = "eu-isoe-west-1" },
  ["eusc-"] = { domain = "amazonaws.eu", region = "eusc-de-east-1" },
}
local COMMERCIAL: AwsPartition = { domain = "amazonaws.com", region = "us-east-1" }

-- AWS has new keys ready five minutes before the old ones expire.
local KEYS_REFRESH_SECONDS = 240

local aws = {}

function aws.partition(region: string): AwsPartition
  for prefix, partition in PARTITIONS do
    if string.sub(region, 1, #prefix) == prefix then
      return partition
    end
  end
  return COMMERCIAL
end

-- Returns an entry of this instance's metadata, or nil if there is none. `retry` is as in api.request.
function aws.metadata(config: Settings, path: string, retry: boolean?): string?
  local endpoint = config.metadata or flip.env("AWS_EC2_METADATA_SERVICE_ENDPOINT") or "http://169.254.169.254"
  local base = string.gsub(endpoint, "/$", "")
  local token_key = `aws: token of {base}`

  local function ask(method: string, rest: string, headers: Settings): string?
    local request: Request = { method = method, url = `{base}/latest/{rest}`, headers = headers }
    local answer = api.request("the metadata service", request, nil, retry)
    if answer.status == 404 and method == "GET" then
      return nil
    elseif answer.status == 401 then
      flip.state.set(token_key, nil)
    end

    if answer.status ~= 200 then
      error(`the metadata service answered {answer.status}`, 0)
    end
    return answer.body
  end

  local token = flip.state.get(token_key)
  if not token then
    token = ask("PUT", "api/token", { ["x-aws-ec2-metadata-token-ttl-seconds"] = "7200" })
    flip.state.set(token_key, token, 3600)
  end
  return ask("GET", `meta-data/{path}`, { ["x-aws-ec2-metadata-token"] = token })
end

-- Like aws.metadata, for an entry that does not change while the instance runs.
function aws.fact(config: Settings, path: string): any
  return flip.cached(`aws: {config.metadata} {path}`, math.huge, function()
    return aws.metadata(config, path)
  end)
end

-- The sources of credentials -------------------------------------------------------------------------------

local function keys_of_instance(config: Settings, retry: boolean?): Keys
  local role = aws.metadata(config, "iam/security-credentials/", retry)
  local text = role and aws.metadata(config, `iam/security-credentials/{role}`, retry)
  if not text then
    error("this instance has no IAM role, and `access_key` is not set", 0)
  end

  local keys = flip.json.decode(text)
  if not keys.AccessKeyId then
    error(`the instance's IAM role has no keys: {keys.Message or keys.Code}`, 0)
  end
  return keys
end

local function container_url(): string?
  local path = flip.env("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
  return if path then `http://169.254.170.2{path}` else flip.env("AWS_CONTAINER_CREDENTIALS_FULL_URI")
end

-- ECS, and EKS Pod Identity.
local function keys_of_container(_: Settings, retry: boolean?): Keys
  local file = flip.env("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
  local token = if file then api.secret({ token_file = file }, "token") else flip.env("AWS_CONTAINER_AUTHORIZATION_TOKEN")

  local headers: any = { authorization = token }
  local options: JsonOptions = { name = "the container's credential provider", headers = headers, retry = retry }
  return (api.json("GET", container_url() or "", nil, options))
end

-- IAM roles for service accounts. This request to STS is not signed.
local function keys_of_web_identity(config: Settings, retry: boolean?): Keys
  local region = config.region or flip.env("AWS_REGION") or COMMERCIAL.region
  local endpoint = flip.env("AWS_ENDPOINT_URL_STS") or `https://sts.{region}.{aws.partition(region).domain}`
  local fields = {
    Action = "AssumeRoleWithWebIdentity",
    Version = "2011-06-15",
    RoleArn = flip.env("AWS_ROLE_ARN"),
    RoleSessionName = flip.env("AWS_ROLE_SESSION_NAME") or "flip",
    WebIdentityToken = api.secret({ token_file = flip.env("AWS_WEB_IDENTITY_TOKEN_FILE") }, "token"),
  }

  local headers = { ["content-type"] = "application/x-www-form-urlencoded" }
  local request: Request =
    { method = "POST", url = `{endpoint}/`, headers = headers, body = encode.form(fields), proxy = config.proxy }
  local answer = api.request("STS", request, nil, retry)
  local id, secret = xml.find(answer.body, "AccessKeyId"), xml.find(answer.body, "SecretAccessKey")
  if not (id and secret) then
    error(`STS answered {answer.status}: {xml.find(answer.body, "Message")}`, 0)
  end

  local token, expiration = xml.find(answer.body, "SessionToken"), xml.find(answer.body, "Expiration")
  return { AccessKeyId = id :: string, SecretAccessKey = secret :: string, Token = token, Expiration = expiration }
end

local function keys_of_profile(profile: string): Keys
  local file = flip.env("AWS_SHARED_CREDENTIALS_FILE") or `{flip.env("HOME") or "/root"}/.aws/credentials`
  local section: string? = nil
  local values: any = {}
  for _, line in string.split((flip :: any).read_text(file), "\n") do
    section = string.match(line, "^%s*%[%s*(.-)%s*%]") or section
    local key, value = string.match(line, "^%s*([%w_]+)%s*=%s*(.-)%s*$")
    if key and value and section == profile then
      values[string.lower(key)] = value
    end
  end

  if not (values.aws_access_key_id and values.aws_secret_access_key) then
    error(`{file} has no keys for the profile {profile}`, 0)
  end
  return {
    AccessKeyId = tostring(values.aws_access_key_id),
    SecretAccessKey = tostring(values.aws_secret_access_key),
    Token = values.aws_session_token,
  }
end

-- Returns the seconds for which temporary keys are valid.
local function lifetime(keys: Keys): number
  local pattern = "^(%d+)-(%d+)-(%d+)T(%d+):(%d+):(%d+)"
  local year, month, day, hour, min, sec = string.match(keys.Expiration or "", pattern)
  if not year then
    return KEYS_REFRESH_SECONDS
  end

  local date: any = { year = year, month = month, day = day, hour = hour, min = min, sec = sec }
  return math.max(os.time(date) - os.time() - 10, 0)
end

-- Returns the keys of a source. They are renewed early, and serve until they expire if that fails.
local function temporary_keys(config: Settings, fetch: (Settings, boolean?) -> Keys): Keys
  local name = `aws: keys of {config.metadata}`
  local keys: Keys? = flip.state.get(name)
  local is_due = flip.state.add(`{name} were renewed`, true, KEYS_REFRESH_SECONDS)
  if keys and not is_due then
    return keys
  end

  local renewed: Keys
  if keys then
    local has_succeeded, result = pcall(fetch, config, false)
    if not has_succeeded then
      flip.log.warn(`using the previous keys: {result}`)
      return keys
    end
    renewed = result
  else
    renewed = fetch(config, nil)
  end

  flip.state.set(name, renewed, lifetime(renewed))
  return renewed
end

-- Returns the first source that is set up. A file of profiles counts only if it or a profile is named, so
-- that an admin's own keys in /root never replace the instance's role.
function aws.source(config: Settings): string
  if config.access_key then
    return "keys"
  elseif config.profile then
    return "profile"
  elseif flip.env("AWS_ACCESS_KEY_ID") then
    return "keys"
  elseif flip.env("AWS_WEB_IDENTITY_TOKEN_FILE") then
    return "web identity"
  elseif flip.env("AWS_PROFILE") or flip.env("AWS_SHARED_CREDENTIALS_FILE") then
    return "profile"
  end
  return if container_url() then "container" else "instance"
end

local function credentials(config: Settings): Keys
  local source = aws.source(config)
  if source == "keys" then
    return {
      AccessKeyId = api.secret(config, "access_key", "AWS_ACCESS_KEY_ID"),
      SecretAccessKey = api.secret(config, "secret_key", "AWS_SECRET_ACCESS_KEY"),
      Token = if config.access_key then nil else flip.env("AWS_SESSION_TOKEN"),
    }
  elseif source == "profile" then
    return keys_of_profile(config.profile or flip.env("AWS_PROFILE") or "default")
  elseif source == "web identity" then
    return temporary_keys(config, keys_of_web_identity)
  end
  return temporary_keys(config, if source == "container" then keys_of_container else keys_of_instance)
end

-- Requests -------------------------------------------------------------------------------------------------

-- Returns the request's headers, with those of its signature.
local function signed_headers(request: Request, service: string, region: string, keys: Keys): { [string]: string }
  local host, path, query = string.match(request.url, "^https?://([^/]+)([^?]*)%??(.*)$")
  local time = os.date("!%Y%m%dT%H%M%SZ")
  local scope = `{string.sub(time, 1, 8)}/{region}/{service}/aws4_request`

  local names, fields = "host;x-amz-date", `host:{host}\nx-amz-date:{time}\n`
  if keys.Token then
    names ..= ";x-amz-security-token"
    fields ..= `x-amz-security-token:{keys.Token}\n`
  end
  local canonical = `{request.method}\n{path}\n{query}\n{fields}\n{names}\n{flip.sha256(request.body or "")}`

  local key = "AWS4" .. keys.SecretAccessKey
  for _, part in string.split(scope, "/") do
    key = flip.hmac_sha256(key, part)
  end
  local signature = flip.hex(flip.hmac_sha256(key, `AWS4-HMAC-SHA256\n{time}\n{scope}\n{flip.sha256(canonical)}`))

  local headers: { [string]: any } = table.clone((request.headers or {}) :: any)
  headers["x-amz-date"] = time
  headers["x-amz-security-token"] = keys.Token
  headers.authorization =
    `AWS4-HMAC-SHA256 Credential={keys.AccessKeyId}/{scope}, SignedHeaders={names}, Signature={signature}`
  return headers
end

-- Signs and sends a request. Returns the body and the status, which is 200 unless `accept` lists the
-- code or the status of an error. The query of its URL must come from encode.form.
function aws.request(
  config: Settings,
  name: string,
  service: string,
  region: string,
  request: Request,
  accept: { any }?
): (string, number)
  request.headers = signed_headers(request, service, region, credentials(config)) :: any
  request.proxy = config.proxy
  local answer = api.request(name, request, { 503 })
  if answer.status == 200 then
    return answer.body, 200
  end

  local code = xml.find(answer.body, "Code")
  local message = xml.find(answer.body, "Message") or string.sub(answer.body, 1, 200)
  local why = `{name} answered {answer.status}: {message}`
  local accepted: { any } = accept or {}
  local is_accepted = table.find(accepted, code or "") or table.find(accepted, answer.status)
  local is_throttled = THROTTLED[code or ""]
  if is_throttled then
    queue.slow_down(name)
  end

  if is_throttled or BUSY[code or ""] or answer.status == 503 then
    api.back_off(request.url, why, answer.headers["retry-after"])
  elseif not is_accepted then
    error(if code then `{why} ({code})` else why, 0)
  end
  return answer.body, answer.status
end

-- Calls an action of EC2 in this instance's region.
function aws.ec2(config: Settings, action: string, fields: Settings, accept: { any }?): string
  local region = config.region or aws.fact(config, "placement/region")
  local endpoint = config.endpoint or `https://ec2.{region}.{aws.partition(region).domain}`
  fields.Action, fields.Version = action, "2016-11-15"

  local headers = { ["content-type"] = "application/x-www-form-urlencoded" }
  local request: Request = { method = "POST", url = `{endpoint}/`, headers = headers, body = encode.form(fields) }
  return (aws.request(config, "EC2", "ec2", region, request, accept))
end

return aws
