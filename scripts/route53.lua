-- Points a name of Amazon Route 53 at the server that holds the item. See docs/clouds.md.
--
-- An account may send five requests a second, and a zone takes one change at a time. The library
-- turns both refusals into `flip.later`.

local api = require("api")
local aws = require("aws_api")
local encode = require("encode")
local ip_range = require("ip_range")
local xml = require("xml")

local DEFAULT_TTL = 30
local POLL_INTERVAL = 2000

-- After these, no former holder still serves the clients that have cached its address.
local UNPLANNED = { "start", "member_down", "drift", "adopted", "health_check" }

-- Returns the body and the status.
local function route53(config: Settings, method: string, path: string, body: string?, accept: { any }?): (string, number)
  -- A host with keys of its own may have no metadata service.
  local region = config.region or flip.env("AWS_REGION")
  if not region and aws.source(config) == "instance" then
    region = aws.fact(config, "placement/region")
  end

  local partition = aws.partition(region or "")
  local endpoint = config.endpoint or `https://{partition.route53 or `route53.{partition.domain}`}`
  local request: Request = { method = method, url = `{endpoint}/2013-04-01{path}`, body = body }
  request.headers = if body then { ["content-type"] = "application/xml" } else nil
  return aws.request(config, "Route 53", "route53", partition.region, request, accept)
end

local function records_path(config: Settings): string
  -- AWS prints the id of a zone with a path before it.
  local zone = string.gsub(api.need(config, "zone"), "^/?hostedzone/", "")
  return `/hostedzone/{zone}/rrset`
end

local function record_type(config: Settings): string
  return config.type or (if ip_range.family(api.need(config, "address")) == "IPv6" then "AAAA" else "A")
end

-- Returns the id of the change while it is pending. An UPSERT is safe to repeat, and asking first would
-- double the requests.
local function upsert(config: Settings): string?
  local value = xml.escape(api.need(config, "address"))
  local answer = route53(config, "POST", records_path(config), table.concat({
    '<?xml version="1.0" encoding="UTF-8"?>',
    '<ChangeResourceRecordSetsRequest xmlns="https://route53.amazonaws.com/doc/2013-04-01/">',
    "<ChangeBatch><Changes><Change><Action>UPSERT</Action><ResourceRecordSet>",
    `<Name>{xml.escape(flip.item)}</Name><Type>{xml.escape(record_type(config))}</Type>`,
    `<TTL>{xml.escape(config.ttl or DEFAULT_TTL)}</TTL>`,
    `<ResourceRecords><ResourceRecord><Value>{value}</Value></ResourceRecord></ResourceRecords>`,
    "</ResourceRecordSet></Change></Changes></ChangeBatch></ChangeResourceRecordSetsRequest>",
  }))

  local id = string.match(xml.find(answer, "Id") or "", "[^/]+$")
  return if xml.find(answer, "Status") == "PENDING" then id else nil
end

local function is_pending(config: Settings, change: string): boolean
  local answer, status = route53(config, "GET", `/change/{change}`, nil, { "AccessDenied" })
  if status ~= 200 then
    flip.log.warn("cannot wait until the name servers have the change: allow route53:GetChange")
  end
  return xml.find(answer, "Status") == "PENDING"
end

-- The former holder serves until this succeeds. So it waits until all name servers have the change, and in
-- a planned move until the old record has expired in the clients' caches.
local function alive(_: any, config: Settings)
  local progress = flip.item_state.get("progress")
  if not progress then
    progress = { change = upsert(config), waits_for_caches = not table.find(UNPLANNED, flip.reason) }
    -- The record is written, so a long wait must not count as a failure.
    flip.item_state.set("may wait", true, 0.8 * flip.timeout / 1000)
  elseif progress.change and not is_pending(config, progress.change) then
    progress.change = nil
  end

  if not progress.change and progress.waits_for_caches then
    progress.waits_for_caches = false
    flip.item_state.set("is cached", true, tonumber(config.ttl) or DEFAULT_TTL)
  end

  local is_waiting = progress.change or flip.item_state.get("is cached")
  if is_waiting and flip.item_state.get("may wait") then
    flip.item_state.set("progress", progress)
    local what = if progress.change then "Route 53 is updating its name servers" else "clients may cache the old record"
    flip.later(if progress.change then POLL_INTERVAL else 500, what)
  elseif is_waiting then
    flip.log.warn('clients may still get the old address: raise the "timeout" of the system to wait for them')
  end
  flip.item_state.set("progress", nil)
end

-- Returns the item's record. If that is missing, the list begins with the next one.
local function first_record(config: Settings): string?
  local query = encode.form({ name = flip.item, type = record_type(config), maxitems = 1 })
  local answer = route53(config, "GET", `{records_path(config)}?{query}`)
  return xml.find(answer, "ResourceRecordSet")
end

local function unescape(octal: string): string
  return string.char(tonumber(octal, 8) or 0)
end

local function observe(_: any, config: Settings): (boolean, string?)
  -- `down` does nothing, so a daemon that starts need not know.
  if flip.reason == "adopted" then
    return false, nil
  end

  local record = first_record(config)
  local name = string.gsub(xml.find(record, "Name") or "", "\\(%d%d%d)", unescape)
  local own_name = string.gsub(string.lower(flip.item), "%.?$", ".", 1)
  local is_same = name == own_name and xml.find(record, "Type") == record_type(config)
  return is_same and xml.find(record, "Value") == xml.escape(config.address), "the record points elsewhere"
end

-- Route 53 has no dry run. This shows that the keys work and may read the zone, but not that they may write.
local function preflight(_: any, config: Settings)
  api.need(config, "address")
  flip.cached(`route53: {flip.system} may read {config.zone}`, 60, function()
    first_record(config)
    return true
  end)
end

local function validate_config(config: Settings)
  api.validate_urls(config, { "endpoint", "metadata", "proxy" })
  if config.ttl and not tonumber(config.ttl) then
    error(`\`ttl\` must be a number of seconds, but is "{config.ttl}"`, 0)
  elseif config.address and not config.type and not ip_range.canonical(tostring(config.address)) then
    error(`\`address\` must be an IP address unless \`type\` is set, but is "{config.address}"`, 0)
  end
end

local script: Script = {
  settings = {
    "zone", "address", "ttl", "type", "region", "endpoint", "metadata", "proxy",
    "profile", "access_key", "secret_key", "secret_key_file",
  },
  validate_config = validate_config,
  preflight = preflight,
  alive = alive,
  -- The next holder overwrites the record.
  down = function() end,
  observe_interval = 300000,
  observe = observe,
}
return script
