-- Tells Amazon EC2 where an address is: "via": "aws". See docs/clouds.md.
--
--   no setting       a secondary private address of this instance's subnet
--   `route_tables`   an address outside of the VPC, which these tables route to this instance
--   `allocation`     an Elastic IP (eipalloc-…)

local aws, xml = require("aws_api"), require("xml")

-- Returns the path of the interface in the metadata: that of the setting `interface`, else the first one.
local function interface_path(config)
  return flip.cached(`aws: interface {config.interface}`, 3600, function()
    local is_known, mac = pcall(flip.read, `/sys/class/net/{config.interface}/address`)
    local path = is_known and `network/interfaces/macs/{mac:match("%S+")}/`
    if path and aws.fact(config, path .. "interface-id") then return path end
    return `network/interfaces/macs/{aws.fact(config, "mac")}/`
  end)
end

local function interface_id(config)
  return aws.fact(config, interface_path(config) .. "interface-id")
end

local function destination(address)
  if address:find(":") then return "DestinationIpv6CidrBlock", address .. "/128" end
  return "DestinationCidrBlock", address .. "/32"
end

local function route_tables(config)
  return if type(config.route_tables) == "table" then config.route_tables else { config.route_tables }
end

local function routes_here(config, id, address)
  local routes = xml.find(aws.ec2(config, "DescribeRouteTables", { ["RouteTableId.1"] = id }), "routeSet") or ""
  for route in routes:gmatch("<item>(.-)</item>") do
    if route:find(`>{select(2, destination(address))}<`, 1, true) then
      return xml.find(route, "networkInterfaceId") == interface_id(config)
    end
  end
  return false
end

local function observe(_, config)
  local address = config.ip or flip.item
  if config.allocation then
    local answer = aws.ec2(config, "DescribeAddresses", { ["AllocationId.1"] = config.allocation })
    return xml.find(answer, "networkInterfaceId") == interface_id(config), "EC2 has it elsewhere"
  elseif config.route_tables then
    for _, id in route_tables(config) do
      if not routes_here(config, id, address) then return false, `{id} routes it elsewhere` end
    end
    return true
  end
  local own = aws.metadata(config, interface_path(config) .. "local-ipv4s") or ""
  return table.find(own:split("\n"), address) ~= nil, "EC2 has it elsewhere"
end

-- Each request is safe to repeat, and asking first would delay the failover.
local function alive(item, config)
  local address, eni = config.ip or flip.item, interface_id(config)
  if config.allocation then
    aws.ec2(config, "AssociateAddress", { AllocationId = config.allocation, NetworkInterfaceId = eni, AllowReassociation = true })
  elseif config.route_tables then
    local key, block = destination(address)
    for _, id in route_tables(config) do
      aws.ec2(config, "ReplaceRoute", { RouteTableId = id, [key] = block, NetworkInterfaceId = eni })
    end
  elseif address:find(":") then
    return false, "EC2 cannot reassign an IPv6 address: route it with `route_tables`"
  else
    flip.cached(`aws: assigning {address}`, 5, function()
      return aws.ec2(config, "AssignPrivateIpAddresses", { ["PrivateIpAddress.1"] = address, NetworkInterfaceId = eni, AllowReassignment = true })
    end)
    -- EC2 answers before the move is done. The metadata tells when it is.
    if not observe(item, config) then return flip.later(100, "EC2 is moving the address") end
    flip.cached(`aws: assigning {address}`, 0)
  end
  return true
end

return {
  settings = { "route_tables", "allocation", "region", "endpoint", "metadata", "proxy", "access_key", "secret_key", "secret_key_file" },
  observe_interval = 60000,
  observe = observe,
  alive = alive,
  -- The next holder takes the address in the cloud.
  down = function(_, config) flip.cached(`aws: assigning {config.ip or flip.item}`, 0) end,
}
