-- Tells Amazon EC2 where an address is: "via": "aws". See docs/clouds.md.
--
--   no setting       a secondary private address of this instance's subnet
--   `route_tables`   an address outside of the VPC, which these tables route to this instance
--   `allocation`     an Elastic IP (eipalloc-…)
--
-- Each request is safe to repeat, and asking first would delay the failover.

local api = require("api")
local aws = require("aws_api")
local ip_range = require("ip_range")
local xml = require("xml")

-- EC2 refuses a request with `DryRun` by this code if it would have been allowed.
local DRY_RUN_SUCCEEDED = "DryRunOperation"
-- An assignment that has not shown in the metadata after so many seconds is requested again.
local ASSIGN_TIMEOUT = 10

local function address_of(config: Settings): string
  return config.ip or flip.item
end

-- Returns the path of the address's interface in the metadata. The first one stands in for an unknown one.
local function interface_path(config: Settings): string
  return flip.cached(`aws: interface {config.interface}`, 3600, function()
    local is_known, mac = pcall(flip.read, `/sys/class/net/{config.interface}/address`)
    local path = `network/interfaces/macs/{string.match(mac, "%S+")}/`
    if is_known and aws.fact(config, path .. "interface-id") then
      return path
    end
    return `network/interfaces/macs/{aws.fact(config, "mac")}/`
  end)
end

local function interface_id(config: Settings): string
  return aws.fact(config, interface_path(config) .. "interface-id")
end

-- Secondary private addresses ------------------------------------------------------------------------------

local secondary = {}

local function private_addresses(config: Settings): { string }
  return string.split(aws.metadata(config, interface_path(config) .. "local-ipv4s") or "", "\n")
end

function secondary.observe(config: Settings): (boolean, string)
  return table.find(private_addresses(config), address_of(config)) ~= nil, "EC2 has it elsewhere"
end

function secondary.alive(config: Settings)
  if not flip.item_state.get("is assigned") then
    aws.ec2(config, "AssignPrivateIpAddresses", {
      ["PrivateIpAddress.1"] = address_of(config),
      NetworkInterfaceId = interface_id(config),
      AllowReassignment = true,
    })
    flip.item_state.set("is assigned", true, ASSIGN_TIMEOUT)
  end

  -- EC2 answers before the move is done. The metadata tells when it is.
  if not secondary.observe(config) then
    flip.later(100, "EC2 is moving the address")
  end
  flip.item_state.set("is assigned", nil)
end

-- This action has no `DryRun`. So it asks for an address that the interface has already, which changes
-- nothing. EC2 objects to that address only after it has accepted the keys and their rights.
function secondary.preflight(config: Settings)
  local id = interface_id(config)
  flip.cached(`aws: {flip.system} may assign to {id}`, 60, function()
    local fields = { ["PrivateIpAddress.1"] = private_addresses(config)[1], NetworkInterfaceId = id }
    aws.ec2(config, "AssignPrivateIpAddresses", fields, { "InvalidParameterValue" })
    return true
  end)

  local subnet = aws.fact(config, interface_path(config) .. "subnet-ipv4-cidr-block")
  if subnet and not ip_range.contains(subnet, address_of(config)) then
    local remedy = "put the servers into its subnet, or use an address outside the VPC with `route_tables`"
    error(`{address_of(config)} is not in {subnet}, the subnet of {id}: {remedy}`, 0)
  end
end

-- Routes ---------------------------------------------------------------------------------------------------

local route = {}

local function route_tables(config: Settings): { string }
  local is_list = type(config.route_tables) == "table"
  return if is_list then config.route_tables else { config.route_tables }
end

-- Returns the name and the value of the field for a route's destination.
local function destination(address: string): (string, string)
  if string.find(address, ":") then
    return "DestinationIpv6CidrBlock", address .. "/128"
  end
  return "DestinationCidrBlock", address .. "/32"
end

local function route_fields(config: Settings, table_id: string): Settings
  local fields: Settings = { RouteTableId = table_id, NetworkInterfaceId = interface_id(config) }
  local name, block = destination(address_of(config))
  fields[name] = block
  return fields
end

local function routes_here(config: Settings, table_id: string): boolean
  local _, block = destination(address_of(config))
  local answer = aws.ec2(config, "DescribeRouteTables", { ["RouteTableId.1"] = table_id })

  for entry in string.gmatch(xml.find(answer, "routeSet") or "", "<item>(.-)</item>") do
    if string.find(entry :: string, `>{block}<`, 1, true) then
      return xml.find(entry, "networkInterfaceId") == interface_id(config)
    end
  end
  return false
end

function route.observe(config: Settings): (boolean, string)
  for _, table_id in route_tables(config) do
    if not routes_here(config, table_id) then
      return false, `{table_id} routes it elsewhere`
    end
  end
  return true, ""
end

function route.alive(config: Settings)
  -- If EC2 throttles the requests, the next call goes on with the next table.
  local tables = route_tables(config)
  for at = (flip.item_state.get("replaced routes") or 0) + 1, #tables do
    aws.ec2(config, "ReplaceRoute", route_fields(config, tables[at]))
    flip.item_state.set("replaced routes", at)
  end
  flip.item_state.set("replaced routes", nil)
end

function route.preflight(config: Settings)
  for _, table_id in route_tables(config) do
    local fields = route_fields(config, table_id)
    fields.DryRun = true
    aws.ec2(config, "ReplaceRoute", fields, { DRY_RUN_SUCCEEDED })
  end
end

-- Elastic IPs ----------------------------------------------------------------------------------------------

local elastic = {}

-- Returns the private address to which the Elastic IP leads on this server; nil for the primary one.
local function private_ip(config: Settings): string?
  if type(config.private_ip) ~= "table" then
    return config.private_ip
  end
  return config.private_ip[flip.node] or error(`\`private_ip\` has no address for {flip.node}`, 0)
end

local function association_fields(config: Settings): Settings
  return {
    AllocationId = config.allocation,
    NetworkInterfaceId = interface_id(config),
    PrivateIpAddress = private_ip(config),
    AllowReassociation = true,
  }
end

-- Returns the name of the state that says which Elastic IP a private address has.
local function occupant_key(config: Settings): string
  return `aws: Elastic IP of {config.interface} {private_ip(config)}`
end

function elastic.observe(config: Settings): (boolean, string)
  local answer = aws.ec2(config, "DescribeAddresses", { ["AllocationId.1"] = config.allocation })
  local wanted = private_ip(config)
  local is_here = xml.find(answer, "networkInterfaceId") == interface_id(config)
    and (wanted == nil or xml.find(answer, "privateIpAddress") == wanted)

  if is_here then
    flip.state.set(occupant_key(config), config.allocation)
  end
  return is_here, "EC2 has it elsewhere"
end

function elastic.alive(config: Settings)
  -- EC2 would silently disassociate the other one.
  local key = occupant_key(config)
  if not flip.state.add(key, config.allocation) and flip.state.get(key) ~= config.allocation then
    error(`this server's private address has {flip.state.get(key)} already: set \`private_ip\``, 0)
  end
  aws.ec2(config, "AssociateAddress", association_fields(config))
end

function elastic.preflight(config: Settings)
  local fields = association_fields(config)
  fields.DryRun = true
  aws.ec2(config, "AssociateAddress", fields, { DRY_RUN_SUCCEEDED })
end

-- Raises an error if two Elastic IPs would get one private address when they meet on a server.
local function validate_elastic_ips(config: Settings, items: { Settings })
  local taken: { [string]: Settings } = {}
  for _, item in items do
    -- With these keys, the admin may have kept them apart.
    if not item.allocation or item.apart or item.servers then
      continue
    end

    local given = item.private_ip or config.private_ip or "primary"
    for _, address in (if type(given) == "table" then given else { given }) :: Settings do
      local place = `{item.interface} {address}`
      local other = taken[place]
      if other and other.allocation ~= item.allocation then
        local remedy = "a private address has one Elastic IP, so give each a `private_ip` of its own"
        error(`{other.name} and {item.name} would displace each other on one server: {remedy}`, 0)
      end
      taken[place] = item
    end
  end
end

-- The hooks ------------------------------------------------------------------------------------------------

local function kind_of(config: Settings): any
  if config.allocation then
    return elastic
  elseif config.route_tables then
    return route
  elseif string.find(address_of(config), ":") then
    error(`EC2 cannot reassign the IPv6 address {address_of(config)}: route it with \`route_tables\``, 0)
  end
  return secondary
end

local function validate_config(config: Settings, items: { Settings })
  api.validate_urls(config, { "endpoint", "metadata", "proxy" })
  validate_elastic_ips(config, items)

  for _, item in items do
    if item.ip and not (config.allocation or config.route_tables) then
      kind_of(item)
    end
  end
end

-- The next holder takes the address in the cloud.
local function down(_: any, config: Settings)
  if config.allocation and flip.state.get(occupant_key(config)) == config.allocation then
    flip.state.set(occupant_key(config), nil)
  end
end

local script: Script = {
  settings = {
    "route_tables", "allocation", "private_ip", "region", "endpoint", "metadata", "proxy",
    "profile", "access_key", "secret_key", "secret_key_file",
  },
  validate_config = validate_config,
  preflight = function(_, config) kind_of(config).preflight(config) end,
  alive = function(_, config) kind_of(config).alive(config) end,
  down = down,
  observe_interval = 60000,
  observe = function(_, config) return kind_of(config).observe(config) end,
}
return script
