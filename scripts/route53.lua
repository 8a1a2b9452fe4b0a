-- Points a name of Amazon Route 53 at the server that holds the item. See docs/clouds.md.
--
-- An account may send five requests a second, and a zone takes one change at a time. So the names of a zone
-- share their requests.

local api = require("api")
local aws = require("aws_api")
local encode = require("encode")
local ip_range = require("ip_range")
local queue = require("queue")
local xml = require("xml")

type RecordId = { name: string, type: string }
-- `change` is the id of a change that is still pending.
type WriteResult = { change: string?, is_refused: boolean? }

local DEFAULT_TTL = 30
local POLL_INTERVAL = 2000
-- This leaves one to the account's other clients.
local REQUESTS_PER_SECOND = 4
local PAGE_SIZE = 100
-- The errors that one record can cause for its whole batch. InvalidChangeBatch may come without a code, and
-- a policy may allow only some names.
local RECORD_ERRORS: { any } = { 400, "AccessDenied" }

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
  queue.set_limit("Route 53", REQUESTS_PER_SECOND)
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

-- Returns a name for the items that can share a request. An item may have a zone or keys of its own.
local function scope_of(config: Settings): string
  return `{flip.system} {config.zone} {config.endpoint} {config.profile} {config.access_key}`
end

-- Writing --------------------------------------------------------------------------------------------------

local function pending_key(change: string): string
  return `route53: {change} is pending`
end

local function send_changes(config: Settings, changes: { string }): WriteResult
  local body = table.concat({
    '<?xml version="1.0" encoding="UTF-8"?>',
    '<ChangeResourceRecordSetsRequest xmlns="https://route53.amazonaws.com/doc/2013-04-01/">',
    `<ChangeBatch><Changes>{table.concat(changes)}</Changes></ChangeBatch>`,
    "</ChangeResourceRecordSetsRequest>",
  })
  local answer, status = route53(config, "POST", records_path(config), body, if #changes > 1 then RECORD_ERRORS else nil)
  if status ~= 200 then
    return { is_refused = true }
  end

  local id = string.match(xml.find(answer, "Id") or "", "[^/]+$")
  if id and xml.find(answer, "Status") == "PENDING" then
    flip.state.set(pending_key(id), true, flip.timeout / 1000)
    return { change = id }
  end
  return {}
end

-- Returns the id of the change while it is pending. An UPSERT is safe to repeat, and asking first would
-- double the requests.
local function upsert(config: Settings): string?
  local value = xml.escape(api.need(config, "address"))
  local change = table.concat({
    "<Change><Action>UPSERT</Action><ResourceRecordSet>",
    `<Name>{xml.escape(flip.item)}</Name><Type>{xml.escape(record_type(config))}</Type>`,
    `<TTL>{xml.escape(config.ttl or DEFAULT_TTL)}</TTL>`,
    `<ResourceRecords><ResourceRecord><Value>{value}</Value></ResourceRecord></ResourceRecords>`,
    "</ResourceRecordSet></Change>",
  })

  local alone_key = `route53: {flip.item} of {flip.system} goes alone`
  if not flip.state.get(alone_key) then
    local shared: WriteResult = queue.batch(`route53: writes of {scope_of(config)}`, change, function(changes)
      return table.create(#changes, send_changes(config, changes) :: any)
    end)
    if not shared.is_refused then
      return shared.change
    end
  end

  -- One wrong record fails its whole batch. So each name of that batch goes alone until it has succeeded.
  flip.state.set(alone_key, true)
  local result = send_changes(config, { change })
  flip.state.set(alone_key, nil)
  return result.change
end

-- The names of a change share one answer. While one change is pending, the zone's others are not polled either.
local function is_pending(config: Settings, change: string): boolean
  local poll_key = `route53: poll of {scope_of(config)}`
  return flip.lock(poll_key, function(): boolean
    if not flip.state.get(pending_key(change)) then
      return false
    elseif flip.state.get(poll_key) then
      return true
    end

    local answer, status = route53(config, "GET", `/change/{change}`, nil, { "AccessDenied" })
    if status ~= 200 then
      flip.log.warn("cannot wait until the name servers have the change: allow route53:GetChange")
    elseif xml.find(answer, "Status") == "PENDING" then
      flip.state.set(poll_key, true, POLL_INTERVAL / 2 / 1000)
      return true
    end
    flip.state.set(pending_key(change), nil)
    return false
  end)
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

-- Reading --------------------------------------------------------------------------------------------------

local function unescape(octal: string): string
  return string.char(tonumber(octal, 8) or 0)
end

local function own_record(config: Settings): RecordId
  return { name = flip.item, type = record_type(config) }
end

-- Returns a key that identifies a record, and sorts as Route 53 lists them: by their labels from the right.
local function record_key(record: RecordId): string
  local reversed = ""
  for label in string.gmatch(string.lower(record.name), "[^.]+") do
    reversed = `{label}.{reversed}`
  end
  return `{reversed} {record.type}`
end

-- Returns the values of `count` records by their keys. If `first` is missing, they begin with the next one.
local function list_values(config: Settings, first: RecordId, count: number): { [string]: string? }
  local query = encode.form({ name = first.name, type = first.type, maxitems = count })
  local answer = route53(config, "GET", `{records_path(config)}?{query}`)

  local values: { [string]: string? } = {}
  for record in string.gmatch(answer, "<ResourceRecordSet>(.-)</ResourceRecordSet>") do
    local name = string.gsub(xml.find(record, "Name") or "", "\\(%d%d%d)", unescape)
    values[record_key({ name = name, type = xml.find(record, "Type") or "" })] = xml.find(record, "Value")
  end
  return values
end

-- Returns the value of each record, or "" if it has none. Each page begins at the first one that is unknown.
local function read_values(config: Settings, records: { RecordId }): { any }
  local sorted = table.clone(records)
  table.sort(sorted, function(a: RecordId, b: RecordId) return record_key(a) < record_key(b) end)

  local known: { [string]: string? } = {}
  for at, record in sorted do
    if not known[record_key(record)] then
      for key, value in list_values(config, record, if at < #sorted then PAGE_SIZE else 1) do
        known[key] = value
      end
    end
  end

  local values: { any } = {}
  for _, record in records do
    table.insert(values, known[record_key(record)] or "")
  end
  return values
end

local function observe(_: any, config: Settings): (boolean, string?)
  -- `down` does nothing, so a daemon that starts need not know.
  if flip.reason == "adopted" then
    return false, nil
  end

  local value = queue.batch(`route53: reads of {scope_of(config)}`, own_record(config), function(records)
    return read_values(config, records)
  end)
  return value == xml.escape(config.address), "the record points elsewhere"
end

-- Route 53 has no dry run. This shows that the keys work and may read the zone, but not that they may write.
local function preflight(_: any, config: Settings)
  api.need(config, "address")
  flip.cached(`route53: {flip.system} may read {config.zone}`, 60, function()
    list_values(config, own_record(config), 1)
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
