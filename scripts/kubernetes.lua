-- Gives Services of the type LoadBalancer addresses of a range: "pool": {"script": "kubernetes"}.
-- See docs/kubernetes.md.
--
--   Services, Nodes, EndpointSlices ─► addresses ─► items with their `servers` ─► the Services' status
--
-- One server runs this, and flip stores its list on all of them. So the last answer holds while the API is
-- silent. An address is published only once a node serves it, and then stays until its Service asks for another.

local api = require("api")
local ip_range = require("ip_range")
local kube = require("kube_api")

type Service = {
  -- NAME.NAMESPACE, which is also the name of its item.
  key: string,
  -- Nil for one that is too large to read. It keeps what it has.
  metadata: any?,
  class: string?,
  families: { string },
  requested: { string },
  published: { string },
  sharing_key: string?,
  ports: string?,
  -- It has this port if its externalTrafficPolicy is Local.
  health_port: number?,
}
type Node = { name: string, addresses: { string }, is_eligible: boolean }
type Slice = { service: string, ready: { string }, serving: { string } }
-- `objects` is nil if flip may not list them.
type Snapshot = { objects: any?, version: string, query: Settings }
-- An item that flip has now.
type ServedItem = { name: string, addresses: { string }, is_active: boolean }
-- Services that share an address, and so an item.
type Group = { services: { Service }, addresses: { string } }

local PATHS: { [string]: string } = {
  services = "/api/v1/services",
  nodes = "/api/v1/nodes",
  slices = "/apis/discovery.k8s.io/v1/endpointslices",
}
local SERVICE_LABEL = "kubernetes.io/service-name"
local EXCLUDE_LABEL = "node.kubernetes.io/exclude-from-external-load-balancers"
local ADDRESS_ANNOTATIONS = { "flip/addresses", "metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs" }
local SHARING_ANNOTATIONS = { "flip/allow-shared-ip", "metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip" }

-- A watch that has gone silent looks like one without events, so it is opened again after so many seconds.
local WATCH_SECONDS = 10
-- A list that was forbidden is asked for again after so many seconds.
local FORBIDDEN_TTL = 60
-- The names of more Services would make the URL too long.
local MAX_SELECTED_SERVICES = 400
-- flip's limit for `servers`.
local MAX_SERVERS = 64
-- One call publishes addresses for at most so many seconds.
local PUBLISH_SECONDS = 5
-- A Service gets an event if its address is not served after so many seconds.
local UNSERVED_SECONDS = 20

local function add_once(list: { string }, value: string)
  if not table.find(list, value) then
    table.insert(list, value)
  end
end

-- What Kubernetes has --------------------------------------------------------------------------------------

-- Adds the usual spelling of an address. Kubernetes has host names in the same fields.
local function add_address(list: { string }, text: string?)
  local address = ip_range.canonical(text or "")
  if address then
    table.insert(list, address)
  end
end

local function annotation(object: any, names: { string }): string?
  for _, name in names do
    local value = (object.metadata.annotations or {})[name]
    if value then
      return value
    end
  end
  return nil
end

local function parse_addresses(text: string): { string }
  local addresses: { string } = {}
  for word in string.gmatch(text, "[^%s,]+") do
    table.insert(addresses, ip_range.canonical(word :: string) or word :: string)
  end
  return addresses
end

local function summarize_service(object: any): Service
  local meta, spec = object.metadata, object.spec
  local service: Service = {
    key = `{meta.name}.{meta.namespace}`,
    metadata = { name = meta.name, namespace = meta.namespace, uid = meta.uid, resourceVersion = meta.resourceVersion },
    class = spec.loadBalancerClass,
    families = spec.ipFamilies or { "IPv4" },
    requested = parse_addresses(annotation(object, ADDRESS_ANNOTATIONS) or spec.loadBalancerIP or ""),
    published = {},
    sharing_key = annotation(object, SHARING_ANNOTATIONS),
    health_port = spec.healthCheckNodePort,
  }

  for _, ingress in object.status.loadBalancer.ingress or {} do
    add_address(service.published, ingress.ip)
  end
  if service.sharing_key then
    local ports: { string } = {}
    for _, port in spec.ports or {} do
      table.insert(ports, `{port.port}/{port.protocol or "TCP"}`)
    end
    service.ports = table.concat(ports, " ")
  end
  return service
end

-- Reads the columns NAME and EXTERNAL-IP.
local function summarize_service_row(cells: { any }): Service
  return { key = `{cells[1]}.unreadable`, families = { "IPv4", "IPv6" }, requested = {}, published = parse_addresses(cells[4]) }
end

local function summarize_node(object: any): Node
  local conditions: Settings = {}
  for _, condition in object.status.conditions or {} do
    conditions[condition.type] = condition.status
  end

  local addresses: { string } = {}
  for _, entry in object.status.addresses or {} do
    add_address(addresses, entry.address)
  end

  local is_excluded = (object.metadata.labels or {})[EXCLUDE_LABEL] ~= nil
  local is_eligible = conditions.Ready == "True" and conditions.NetworkUnavailable ~= "True" and not is_excluded
  return { name = object.metadata.name, addresses = addresses, is_eligible = is_eligible }
end

local function summarize_slice(object: any): Slice
  local meta = object.metadata
  local slice: Slice = { service = `{meta.labels[SERVICE_LABEL]}.{meta.namespace}`, ready = {}, serving = {} }

  -- An empty slice has `null` here.
  for _, endpoint in if type(object.endpoints) == "table" then object.endpoints else {} do
    local conditions = endpoint.conditions or {}
    if endpoint.nodeName and conditions.ready ~= false then
      add_once(slice.ready, endpoint.nodeName)
    elseif endpoint.nodeName and conditions.serving then
      add_once(slice.serving, endpoint.nodeName)
    end
  end
  return slice
end

local function snapshot_key(kind: string): string
  return `kubernetes: {kind} of {flip.system}`
end

-- Returns the summaries of a resource, which are listed only after a change; nil if that is forbidden.
local function read(config: Settings, kind: string, query: Settings, options: ListOptions): any?
  local known: Snapshot? = flip.state.get(snapshot_key(kind))
  if known and known.query.labelSelector == query.labelSelector then
    return known.objects
  end

  local objects, version = kube.list(config, PATHS[kind], query, options)
  if not objects and flip.state.add(`kubernetes: may not list {kind}`, true, 3600) then
    flip.log.warn(`flip may not list {PATHS[kind]}: apply the ClusterRole of the current manifest`)
  end

  -- The rights may be granted at any time.
  local lifetime = if objects then nil else FORBIDDEN_TTL
  flip.state.set(snapshot_key(kind), { objects = objects, version = version, query = query }, lifetime)
  return objects
end

-- Returns the EndpointSlices of the Services whose policy is Local.
local function read_slices(config: Settings, services: { Service }): { Slice }?
  local names: { string } = {}
  for _, service in services do
    if service.health_port and service.class == config.class and #names <= MAX_SELECTED_SERVICES then
      add_once(names, (service.metadata :: any).name)
    end
  end

  if #names == 0 then
    flip.state.set(snapshot_key("slices"), { version = "", query = {} })
    return {}
  end
  local selector = if #names > MAX_SELECTED_SERVICES then SERVICE_LABEL else `{SERVICE_LABEL} in ({table.concat(names, ",")})`
  return read(config, "slices", { labelSelector = selector }, { summarize = summarize_slice, is_optional = true })
end

-- Most events of a Node are heartbeats.
local function is_heartbeat(event: any, nodes: { Node }): boolean
  if event.type ~= "MODIFIED" then
    return false
  end

  local new = summarize_node(event.object)
  for _, old in nodes do
    if old.name == new.name then
      return old.is_eligible == new.is_eligible and table.concat(old.addresses, " ") == table.concat(new.addresses, " ")
    end
  end
  return false
end

-- Returns true as soon as a snapshot is out of date, and false after `seconds`.
local function wait_for_change(config: Settings, seconds: number): boolean
  local deadline = os.time() + seconds
  repeat
    local kinds: { string }, snapshots: { Snapshot }, watches: { Watch } = {}, {}, {}
    for kind, path in PATHS do
      local snapshot: Snapshot? = flip.state.get(snapshot_key(kind))
      if not snapshot then
        return true
      elseif snapshot.objects then
        table.insert(kinds, kind)
        table.insert(snapshots, snapshot)
        table.insert(watches, { path = path, query = snapshot.query, version = snapshot.version })
      end
    end

    local position, event = kube.next_event(config, watches, math.max(deadline - os.time(), 1))
    if not position then
      return false
    end

    local kind, snapshot = kinds[position], snapshots[position]
    if kind ~= "nodes" or not is_heartbeat(event, snapshot.objects :: any) then
      flip.state.set(snapshot_key(kind), nil)
      return true
    end
    snapshot.version = event.object.metadata.resourceVersion
    flip.state.set(snapshot_key(kind), snapshot)
  until os.time() >= deadline
  return false
end

-- What flip has --------------------------------------------------------------------------------------------

local function address_of_member(member: Member): string
  local host = string.match(member.address, "^%[?(.-)%]?:%d+$") or ""
  return ip_range.canonical(host) or host
end

-- Returns the items of this pool by address, and adds the addresses of the system's other items to `reserved`.
local function served_items(reserved: { [string]: string }): { [string]: ServedItem }
  local by_address: { [string]: ServedItem } = {}
  -- It fails for a system without items.
  local has_items, result = pcall(flip.items, flip.system)
  local items: { Item } = if has_items then result :: any else {}

  for _, item in items do
    local served: ServedItem = { name = item.item, addresses = item.addresses, is_active = false }
    for _, state in item.holders do
      served.is_active = served.is_active or state == "active"
    end

    for _, address in item.addresses do
      if string.match(item.item, "^[%w%-]+%.[%w%-]+$") then
        by_address[address] = served
      else
        reserved[address] = `belongs to flip's item {item.item}`
      end
    end
  end
  return by_address
end

-- Returns the addresses that no Service may have, each with the reason.
local function reserved_addresses(members: { Member }, nodes: { Node }): { [string]: string }
  local reserved: { [string]: string } = {}
  for _, member in members do
    reserved[address_of_member(member)] = `is the address of the node {member.id}`
  end
  for _, node in nodes do
    for _, address in node.addresses do
      reserved[address] = `is the address of the node {node.name}`
    end
  end

  -- The kernel knows the first and the last address of the LAN.
  local has_routes, routes = pcall(flip.read, "/proc/net/fib_trie")
  for address, prefix, kind in string.gmatch(if has_routes then routes else "", "([%d.]+)%s+/(%d+) link (%u+)") do
    if kind == "BROADCAST" or (tonumber(prefix) or 32) < 31 then
      reserved[address :: string] = "is the network or broadcast address of the LAN"
    end
  end
  return reserved
end

-- Addresses ------------------------------------------------------------------------------------------------

type Allocator = {
  config: Settings,
  reserved: { [string]: string },
  served: { [string]: ServedItem },
  users: { [string]: { Service } },
  -- By Service and family, the address that flip is to serve.
  chosen: { [Service]: { [string]: string } },
}

local function warn(config: Settings, service: Service, problem: string)
  if service.metadata then
    kube.warn(config, "Service", service, "AllocationFailed", problem)
  end
end

local function of_family(addresses: { string }, family: string): string?
  for _, address in addresses do
    if ip_range.family(address) == family then
      return address
    end
  end
  return nil
end

local function add_user(allocator: Allocator, address: string, service: Service)
  allocator.users[address] = allocator.users[address] or {}
  table.insert(allocator.users[address], service)
end

-- Returns why flip cannot serve an address. One that it serves stays, even if the range has changed.
local function obstacle(allocator: Allocator, address: string): string?
  if allocator.reserved[address] then
    return allocator.reserved[address]
  elseif allocator.served[address] or ip_range.contains(allocator.config.range, address) then
    return nil
  end
  return "is outside of flip's range"
end

-- Returns why a Service cannot share an address with those that have it.
local function sharing_conflict(allocator: Allocator, address: string, service: Service): string?
  for _, other in allocator.users[address] or {} do
    if not service.sharing_key or other.sharing_key ~= service.sharing_key or other.class ~= service.class then
      return `is in use by {other.key}`
    end
    for _, port in string.split(service.ports or "", " ") do
      if string.find(` {other.ports} `, ` {port} `, 1, true) then
        return `is shared with {other.key}, which has the port {port} too`
      end
    end
  end
  return nil
end

-- Gives a Service the address that it requests, or else the one that it has.
local function keep_or_grant(allocator: Allocator, service: Service, family: string)
  local wanted, published = of_family(service.requested, family), of_family(service.published, family)

  if wanted and wanted ~= published then
    local problem = obstacle(allocator, wanted) or sharing_conflict(allocator, wanted, service)
    if not problem then
      add_user(allocator, wanted, service)
      allocator.chosen[service][family] = wanted
      return
    end
    warn(allocator.config, service, `the requested address {wanted} {problem}`)
  end

  if published then
    local problem = obstacle(allocator, published)
    if problem then
      warn(allocator.config, service, `{published} {problem}: request another address`)
    elseif service.metadata or allocator.served[published] then
      allocator.chosen[service][family] = published
    end
  end
end

-- Returns the address that a Service got in an earlier call, or else the first free one.
local function new_address(allocator: Allocator, earlier: string?, free: () -> string?): string?
  if earlier and not allocator.users[earlier] and not allocator.reserved[earlier] then
    return earlier
  end

  for address in free do
    -- Some routers take these for the ends of a subnet.
    local is_avoided = string.match(address, "%.0$") or string.match(address, "%.255$")
    if not (is_avoided or allocator.users[address] or allocator.reserved[address] or allocator.served[address]) then
      return address
    end
  end
  return nil
end

-- Chooses the addresses of flip's own Services. Published addresses come first, whatever their class; then
-- the requested ones; then the free ones.
local function allocate(allocator: Allocator, all: { Service }, own: { Service })
  for _, service in all do
    for _, address in service.published do
      add_user(allocator, address, service)
    end
  end
  for _, service in own do
    allocator.chosen[service] = {}
    for _, family in service.families do
      keep_or_grant(allocator, service, family)
    end
  end

  local earlier: { [string]: { string } } = {}
  for _, item in allocator.served do
    earlier[item.name] = item.addresses
  end
  for _, family in { "IPv4", "IPv6" } do
    local free = ip_range.each(allocator.config.range, family)
    for _, service in own do
      local has_claim = of_family(service.requested, family) or of_family(service.published, family)
      if has_claim or not service.metadata or not table.find(service.families, family) then
        continue
      end

      local address = new_address(allocator, of_family(earlier[service.key] or {}, family), free)
      if address then
        add_user(allocator, address, service)
        allocator.chosen[service][family] = address
      else
        warn(allocator.config, service, `flip's range has no free {family} address`)
      end
    end
  end
end

-- Items ----------------------------------------------------------------------------------------------------

-- Returns the Services that have an address, those that share one together.
local function group_services(allocator: Allocator, own: { Service }): { Group }
  local groups: { Group } = {}
  local is_grouped: { [Service]: boolean } = {}

  local function join(group: Group, service: Service)
    is_grouped[service] = true
    table.insert(group.services, service)
    for _, family in service.families do
      local address = allocator.chosen[service][family]
      if not address or table.find(group.addresses, address) then
        continue
      end

      table.insert(group.addresses, address)
      for _, other in allocator.users[address] do
        local theirs = allocator.chosen[other]
        if theirs and theirs[family] == address and not is_grouped[other] then
          join(group, other)
        end
      end
    end
  end

  for _, service in own do
    if not is_grouped[service] and next(allocator.chosen[service]) then
      local group: Group = { services = {}, addresses = {} }
      join(group, service)
      table.insert(groups, group)
    end
  end
  return groups
end

-- An item keeps its name if the Service that gave it leaves the group, because a new item would be placed
-- anew. `taken` has the names of all Services, and of the items so far.
local function item_name(allocator: Allocator, group: Group, taken: { [string]: boolean }): string
  local first = group.services[1]
  local served = allocator.served[first.published[1] or ""]
  if not served or not table.find(group.addresses, first.published[1]) then
    return first.key
  end

  local is_free = not taken[served.name]
  for _, service in group.services do
    is_free = is_free or service.key == served.name
  end
  return if is_free then served.name else first.key
end

-- Returns the servers of flip by the names of their Nodes, and those that Kubernetes allows to have addresses.
local function match_nodes(members: { Member }, nodes: { Node }): ({ [string]: string }, { string })
  local node_of: { [string]: Node } = {}
  for _, node in nodes do
    node_of[node.name] = node
    for _, address in node.addresses do
      node_of[address] = node
    end
  end

  local server_of: { [string]: string }, eligible: { string } = {}, {}
  for _, member in members do
    local node: Node? = node_of[member.id] or node_of[address_of_member(member)]
    server_of[if node then node.name else member.id] = member.id
    if not node or node.is_eligible then
      table.insert(eligible, member.id)
    end
  end
  return server_of, eligible
end

-- Returns those of `servers` that `allowed` lists. If that leaves none, it returns all: an address that may
-- not answer is better than none.
local function narrow(servers: { string }, allowed: { string }): { string }
  local narrowed: { string } = {}
  for _, server in servers do
    if table.find(allowed, server) then
      table.insert(narrowed, server)
    end
  end
  return if #narrowed > 0 then narrowed else servers
end

-- Returns, by Service, the servers that have one of its ready pods; or else one that terminates but serves.
local function servers_with_pods(slices: { Slice }, server_of: { [string]: string }): { [string]: { string } }
  local ready: { [string]: { string } }, serving: { [string]: { string } } = {}, {}
  local function add(found: { [string]: { string } }, service: string, nodes: { string })
    for _, node in nodes do
      if server_of[node] then
        found[service] = found[service] or {}
        add_once(found[service], server_of[node])
      end
    end
  end

  for _, slice in slices do
    add(ready, slice.service, slice.ready)
    add(serving, slice.service, slice.serving)
  end
  for service, servers in ready do
    serving[service] = servers
  end
  return serving
end

-- Returns at most MAX_SERVERS. Each item gets others, and the same ones in each call.
local function limit_servers(servers: { string }, name: string): { string }
  if #servers <= MAX_SERVERS then
    return servers
  end

  local rank: { [string]: string } = {}
  for _, server in servers do
    rank[server] = flip.sha256(`{name} {server}`)
  end
  local ranked = table.clone(servers)
  table.sort(ranked, function(a: string, b: string) return rank[a] < rank[b] end)
  return table.move(ranked, 1, MAX_SERVERS, 1, {})
end

local function make_items(allocator: Allocator, groups: { Group }, members: { Member }, nodes: { Node }, slices: { Slice }?): { Settings }
  local candidates: { Member }, all: { string } = {}, {}
  for _, member in members do
    if not member.arbiter then
      table.insert(candidates, member)
      table.insert(all, member.id)
    end
  end
  local server_of, eligible = match_nodes(candidates, nodes)
  local with_pods = servers_with_pods(slices or {}, server_of)
  local has_ready_pods: { [string]: boolean } = {}
  for _, slice in slices or {} :: { Slice } do
    has_ready_pods[slice.service] = has_ready_pods[slice.service] or #slice.ready > 0
  end

  local taken: { [string]: boolean } = {}
  for service in allocator.chosen do
    taken[service.key] = true
  end

  local items: { Settings } = {}
  for _, group in groups do
    local item: Settings = { name = item_name(allocator, group, taken), ip = group.addresses }
    taken[item.name] = true

    local servers = all
    for _, service in group.services do
      servers = narrow(servers, with_pods[service.key] or {})
      if service.health_port and has_ready_pods[service.key] and not with_pods[service.key] then
        warn(allocator.config, service, "no node that runs flip has a pod, so its address does not answer")
      end
      if service.health_port and not slices then
        item.health_port = service.health_port
        item.checks = { { type = "lua", script = "kubernetes", passes_on = "one", interval = 500, fall = 2 } }
      end
    end

    servers = narrow(servers, eligible)
    item.servers = if #servers < #all then limit_servers(servers, item.name) else nil
    table.insert(items, item)
  end
  return items
end

-- The status of Services -----------------------------------------------------------------------------------

-- Returns the addresses that a Service's status should have, and whether flip serves all that it has chosen.
local function wanted_status(allocator: Allocator, service: Service, has_slices: boolean): ({ string }, boolean)
  local addresses: { string } = {}
  local is_served = true
  for _, family in service.families do
    local chosen = allocator.chosen[service][family]
    add_address(addresses, chosen or of_family(service.published, family))

    -- An item with a health check is on no node before its Service has a pod.
    local item: ServedItem? = allocator.served[chosen or ""]
    local has_check = service.health_port ~= nil and not has_slices
    is_served = is_served and (not chosen or item ~= nil and (item.is_active or has_check))
  end
  return addresses, is_served
end

-- A Service that cannot be changed, as by a webhook, holds up no other.
local function publish(config: Settings, service: Service, addresses: { string })
  local ingress = {}
  for _, address in addresses do
    table.insert(ingress, { ip = address })
  end

  local status = { loadBalancer = { ingress = ingress } }
  local has_answer, why = pcall(kube.set_status, config, "services", service, status, false)
  if not has_answer then
    flip.state.set(`kubernetes: {service.key} rests`, true, 10)
    warn(config, service, `cannot publish its address: {why}`)
  end
end

-- Publishes the addresses that are served. Returns whether some Service has to wait for a later call.
local function publish_served(allocator: Allocator, own: { Service }, has_slices: boolean): boolean
  local deadline = os.clock() + PUBLISH_SECONDS
  local is_waiting = false
  for _, service in own do
    local addresses, is_served = wanted_status(allocator, service, has_slices)
    if not service.metadata or #addresses == 0 or table.concat(addresses, " ") == table.concat(service.published, " ") then
      continue
    end

    is_waiting = true
    if not is_served then
      local key = `kubernetes: {service.key} waits for {addresses[1]} since`
      local since = flip.state.get(key) or os.time()
      flip.state.set(key, since, UNSERVED_SECONDS)
      if os.time() - since >= UNSERVED_SECONDS then
        warn(allocator.config, service, `no node serves {table.concat(addresses, " and ")} yet: see flip status`)
      end
    elseif os.clock() < deadline and not flip.state.get(`kubernetes: {service.key} rests`) then
      publish(allocator.config, service, addresses)
    end
  end
  return is_waiting
end

-- The hooks ------------------------------------------------------------------------------------------------

-- Returns whether flip still has an item that the list lacks. Its addresses are free once it is gone.
local function has_leftovers(allocator: Allocator): boolean
  for address in allocator.served do
    if not allocator.users[address] then
      return true
    end
  end
  return false
end

local function items(config: Settings, version: string?): (any, string?)
  -- The number of calls in a row that have left something to do.
  local rounds_key = snapshot_key("rounds")
  local rounds = flip.state.get(rounds_key) or 0

  if not version then
    for kind in PATHS do
      flip.state.set(snapshot_key(kind), nil)
    end
  elseif wait_for_change(config, if rounds > 0 then math.min(1 + rounds // 4, 10) else WATCH_SECONDS) then
    rounds = 0
  elseif rounds == 0 then
    return nil, version
  end

  api.need(config, "range")
  local options: ListOptions = { summarize = summarize_service, summarize_row = summarize_service_row }
  local services: { Service } = read(config, "services", { fieldSelector = "spec.type=LoadBalancer" }, options) :: any
  local nodes: { Node } = read(config, "nodes", {}, { summarize = summarize_node, is_optional = true }) or {}
  local slices = read_slices(config, services)

  local own: { Service } = {}
  for _, service in services do
    if service.class == config.class or not service.metadata then
      table.insert(own, service)
    end
  end

  local members = flip.members()
  local reserved = reserved_addresses(members, nodes)
  local served = served_items(reserved)
  local allocator: Allocator = { config = config, reserved = reserved, served = served, users = {}, chosen = {} }
  allocate(allocator, services, own)

  local is_unfinished = publish_served(allocator, own, slices ~= nil) or has_leftovers(allocator)
  flip.state.set(rounds_key, if is_unfinished then rounds + 1 else nil)
  return make_items(allocator, group_services(allocator, own), members, nodes, slices), "watching"
end

-- Shows that this server could take over the allocation. Serving an address needs no API.
local function preflight(_: any, config: Settings)
  kube.request(config, "GET", `{PATHS.services}?fieldSelector=metadata.name%3Dflip-preflight`)
end

-- Asks kube-proxy whether this node has a pod of the Service. This is only for a ClusterRole that does not
-- allow EndpointSlices. With nftables, kube-proxy listens only on the node's address.
local function check(_: any, config: Settings): (boolean, string)
  for _, member in flip.members() do
    if member.is_self then
      local url = `http://{string.match(member.address, "^(.*):")}:{config.health_port}/healthz`
      return flip.http({ url = url, timeout = 500 }).status == 200, "no pod of the Service runs on this node"
    end
  end
  return false, "this server is no member"
end

local function validate_config(config: Settings)
  api.validate_urls(config, { "api_server" })
  -- This raises an error for a range that cannot be read.
  ip_range.contains(config.range or {}, "")
end

local script: Script = {
  settings = {
    "range", "class", "api_server", "ca_file", "token_file", "kube_token_file", "cert_file", "key_file", "health_port",
  },
  validate_config = validate_config,
  preflight = preflight,
  items = items,
  check = check,
}
return script
