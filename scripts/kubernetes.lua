-- Gives Services of the type LoadBalancer addresses of a range: "pool": {"script": "kubernetes"}.
-- Kubernetes remembers the addresses, in the status of each Service. See docs/kubernetes.md.

local api, ip_range, kube = require("api"), require("ip_range"), require("kube_api")

local SERVICES, QUERY = "/api/v1/services", { fieldSelector = "spec.type=LoadBalancer" }

local function published(service)
  local addresses = {}
  for _, ingress in service.status.loadBalancer.ingress or {} do addresses[#addresses + 1] = ingress.ip end
  return addresses
end

local function requested(service)
  local text = (service.metadata.annotations or {})["flip/addresses"] or service.spec.loadBalancerIP or ""
  local addresses = {}
  for word in text:gmatch("[^%s,]+") do table.insert(addresses, ip_range.canonical(word) or word) end
  return addresses
end

local function of_family(addresses, family)
  for _, address in addresses do
    if ip_range.family(address) == family then return address end
  end
end

-- Returns the address of a Service in one family, or nil; and a problem, if there is one.
local function choose(config, service, family, owners, free)
  local function is_available(address)
    return address and ip_range.contains(config.range, address) and (owners[address] or service) == service
  end
  local wanted, old = of_family(requested(service), family), of_family(published(service), family)
  if is_available(wanted) then return wanted end
  local problem = wanted and `the requested address {wanted} is in use, or outside of flip's range`
  if is_available(old) then return old, problem end
  if wanted then return nil, problem end
  if old and owners[old] == service then return nil, `{old} is outside of flip's range: request another address` end
  for address in free[family] do
    if not owners[address] then return address end
  end
  return nil, `flip's range has no free {family} address`
end

local function items(config, version)
  if version and not kube.wait_for_change(config, SERVICES, QUERY, version) then return nil, version end
  local range = api.need(config, "range")
  local services, listed = kube.list(config, SERVICES, QUERY)
  -- Published addresses come first, whatever their class; then the requested ones; then the free ones.
  local owners, free = {}, { IPv4 = ip_range.each(range, "IPv4"), IPv6 = ip_range.each(range, "IPv6") }
  for _, claims in { published, requested } do
    for _, service in services do
      for _, address in claims(service) do owners[address] = owners[address] or service end
    end
  end
  local list = {}
  for _, service in services do
    if service.spec.loadBalancerClass ~= config.class then continue end
    local addresses, ingress = {}, {}
    for _, family in service.spec.ipFamilies or { "IPv4" } do
      local address, problem = choose(config, service, family, owners, free)
      if problem then kube.warn(config, "Service", service, "AllocationFailed", problem) end
      if address then addresses[#addresses + 1], ingress[#ingress + 1] = address, { ip = address } end
    end
    if #addresses == 0 then continue end
    if table.concat(addresses, " ") ~= table.concat(published(service), " ")
      and not kube.set_status(config, "services", service, { loadBalancer = { ingress = ingress } }) then
      return flip.later(100, "a Service has changed while it got its address")
    end
    -- A Service has this port if its externalTrafficPolicy is Local.
    local port = service.spec.healthCheckNodePort
    local check = { type = "lua", script = "kubernetes", passes_on = "one", interval = 500, fall = 2 }
    local name = `{service.metadata.name}.{service.metadata.namespace}`
    table.insert(list, { name = name, ip = addresses, health_port = port, checks = port and { check } })
  end
  return list, listed
end

-- Asks kube-proxy whether this node has a pod of the Service. With nftables it listens only on the node's address.
local function check(_, config)
  for _, member in flip.members() do
    if member.is_self then
      local url = `http://{member.address:match("^(.*):")}:{config.health_port}/healthz`
      return flip.http({ url = url, timeout = 500 }).status == 200, "no pod of the Service runs on this node"
    end
  end
end

return {
  settings = { "range", "class", "api_server", "ca_file", "token_file", "kube_token_file", "cert_file", "key_file", "health_port" },
  items = items,
  check = check,
}
