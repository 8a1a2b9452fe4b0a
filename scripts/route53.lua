-- Points a name of Amazon Route 53 at the server that holds the item. See docs/clouds.md.
--
-- An account may send five requests a second, and a zone takes one change at a time. The library
-- turns both refusals into `flip.later`.

local api, aws, encode, xml = require("api"), require("aws_api"), require("encode"), require("xml")

local function route53(config, method, query, body)
  -- AWS prints the id of a zone with a path before it.
  local zone = api.need(config, "zone"):gsub("^/?hostedzone/", "")
  local url = `{config.endpoint or "https://route53.amazonaws.com"}/2013-04-01/hostedzone/{zone}/rrset{query}`
  local headers = { ["content-type"] = body and "application/xml" }
  return aws.request(config, "Route 53", "route53", "us-east-1", { method = method, url = url, headers = headers, body = body })
end

local function record_type(config)
  return config.type or (if api.need(config, "address"):find(":") then "AAAA" else "A")
end

-- An UPSERT is safe to repeat, and asking first would double the requests.
local function alive(_, config)
  route53(config, "POST", "", table.concat({
    '<?xml version="1.0" encoding="UTF-8"?>',
    '<ChangeResourceRecordSetsRequest xmlns="https://route53.amazonaws.com/doc/2013-04-01/">',
    "<ChangeBatch><Changes><Change><Action>UPSERT</Action><ResourceRecordSet>",
    `<Name>{xml.escape(flip.item)}</Name><Type>{xml.escape(record_type(config))}</Type><TTL>{xml.escape(config.ttl or 30)}</TTL>`,
    `<ResourceRecords><ResourceRecord><Value>{xml.escape(api.need(config, "address"))}</Value></ResourceRecord></ResourceRecords>`,
    "</ResourceRecordSet></Change></Changes></ChangeBatch></ChangeResourceRecordSetsRequest>",
  }))
end

local function observe(_, config)
  -- `down` does nothing, so a daemon that starts need not know.
  if flip.reason == "adopted" then return false end
  local query = encode.form({ name = flip.item, type = record_type(config), maxitems = 1 })
  -- If the record is missing, the list begins with the next one.
  local record = xml.find(route53(config, "GET", `?{query}`), "ResourceRecordSet")
  local name = (xml.find(record, "Name") or ""):gsub("\\(%d%d%d)", function(octal) return string.char(tonumber(octal, 8)) end)
  local is_same = name == flip.item:lower():gsub("%.?$", ".", 1) and xml.find(record, "Type") == record_type(config)
  return is_same and xml.find(record, "Value") == xml.escape(config.address), "the record points elsewhere"
end

return {
  settings = { "zone", "address", "ttl", "type", "access_key", "secret_key", "secret_key_file", "endpoint", "metadata", "proxy" },
  observe_interval = 300000,
  observe = observe,
  alive = alive,
  -- The next holder overwrites the record.
  down = function() end,
}
