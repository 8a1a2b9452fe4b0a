-- Tells Hetzner Cloud where an address is: "via": "hetzner_cloud". See docs/clouds.md.
--
--   no setting   a Floating IP; for IPv6, an address of its /64
--   `network`    an alias IP in the private network with this id
--
-- A project may send 3,600 requests an hour, and gets one back each second. So the items share their lists,
-- and a failover uses the ids that `preflight` has found. A change is an *action*, which locks the server
-- until it ends. So the addresses take turns.

local api = require("api")
local ip_range = require("ip_range")
local queue = require("queue")

type FloatingIp = { id: number, server: number? }
type Attachment = { server: number, aliases: { string } }
-- An action that has begun. After the last one, the address is here.
type Action = { id: number, is_last: boolean }

-- The id of the action that was last seen running, for so many seconds.
local RUNNING_KEY = "hetzner_cloud: running action"
local RUNNING_TTL = 30
-- The error codes that mean "another action is running". Lasting errors have their statuses too.
local BUSY_CODES = { "conflict", "locked" }
local BUSY_STATUSES: { any } = { 409, 423 }

local function address_of(config: Settings): string
  return config.ip or flip.item
end

local function cloud(config: Settings, method: string, path: string, body: any?, accept: { any }?): (any, any)
  local login = { token = config.token, token_file = config.hcloud_token_file or config.token_file }
  local token = api.secret(login, "token", "HCLOUD_TOKEN")

  local url = (config.endpoint or "https://api.hetzner.cloud/v1") .. path
  queue.set_limit("Hetzner", 1, 3600)
  return api.json(method, url, body, { name = "Hetzner", token = token, proxy = config.proxy, accept = accept })
end

-- Returns whether an answer says that another action is running. Raises any other error in it.
local function is_busy(answer: any, status: number): boolean
  if status < 300 then
    return false
  end

  local problem = answer and answer.error or {}
  if not table.find(BUSY_CODES, tostring(problem.code)) then
    error(`Hetzner answered {status}: {problem.message or problem.code}`, 0)
  end
  return true
end

local function own_id(config: Settings): number
  local id = config.server or flip.cached("hetzner_cloud: server", math.huge, function()
    local url = `{config.metadata or "http://169.254.169.254"}/hetzner/v1/metadata/instance-id`
    return (api.json("GET", url, nil, { name = "the metadata service" }))
  end)
  return tonumber(id) or error(`\`server\` must be the id of this server, but is "{id}"`, 0)
end

-- Returns all objects of a resource, from a list that is at most `max_age` seconds old.
local function list(config: Settings, resource: string, max_age: number, summarize: (any) -> any): { any }
  -- An action outdates all lists.
  local changes = flip.state.get("hetzner_cloud: changes")
  return flip.cached(`hetzner_cloud: {resource} of {flip.system} {changes}`, max_age, function()
    local all = {}
    local page: any = 1
    while type(page) == "number" do
      local answer = cloud(config, "GET", `/{resource}?page={page}&per_page=50`)
      for _, object in answer[resource] do
        table.insert(all, summarize(object))
      end
      page = answer.meta.pagination.next_page
    end
    return all
  end)
end

local function outdate_lists()
  flip.state.incr("hetzner_cloud: changes", 1)
end

-- Actions --------------------------------------------------------------------------------------------------

local function action_state(config: Settings, id: number): any
  return cloud(config, "GET", `/actions/{id}`).action
end

-- Polls an action until it has ended, and returns its last state.
local function await_action(config: Settings, id: number, state: any): any
  local pause = 500
  while state.status == "running" do
    flip.state.set(RUNNING_KEY, id, RUNNING_TTL)
    flip.log.debug("Hetzner is moving the address")
    flip.sleep(pause)
    pause = math.min(pause + 100, 5000)
    state = action_state(config, id)
  end

  if flip.state.get(RUNNING_KEY) == id then
    flip.state.set(RUNNING_KEY, nil)
  end
  outdate_lists()
  return state
end

-- Waits for an action of this address. Returns whether the address is here now.
local function follow_action(config: Settings, action: Action, first_state: any): boolean
  -- If a poll fails, the next call goes on with this action.
  flip.item_state.set("action", action)
  local state = await_action(config, action.id, first_state)
  flip.item_state.set("action", nil)

  if state.status ~= "success" then
    local has_message = type(state.error) == "table"
    error(`Hetzner could not move it: {if has_message then state.error.message else state.status}`, 0)
  end
  return action.is_last
end

-- Like follow_action, for the answer to a request that starts one.
local function begin_action(config: Settings, answer: any, status: number, is_last: boolean): boolean
  if is_busy(answer, status) then
    outdate_lists()
    flip.later(1000, "Hetzner is busy with another action on the address or the server")
  end
  return follow_action(config, { id = answer.action.id, is_last = is_last }, answer.action)
end

-- Floating IPs ---------------------------------------------------------------------------------------------

local floating = {}

local function id_key(config: Settings): string
  return `hetzner_cloud: id of {address_of(config)}`
end

local function floating_ip(config: Settings, max_age: number): FloatingIp
  local all = list(config, "floating_ips", max_age, function(object)
    return { id = object.id, range = object.ip, server = tonumber(object.server) }
  end)

  for _, found in all do
    if ip_range.contains(found.range, address_of(config)) then
      flip.state.set(id_key(config), found.id, 86400)
      return found
    end
  end
  error(`the project has no Floating IP {address_of(config)}`, 0)
end

function floating.observe(config: Settings): boolean
  return floating_ip(config, 1).server == own_id(config)
end

-- Begins the next action. Returns whether the address is here now.
function floating.advance(config: Settings): boolean
  local id = flip.state.get(id_key(config))
  if not id then
    local found = floating_ip(config, 0.5)
    if found.server == own_id(config) then
      return true
    end
    id = found.id
  end

  local path = `/floating_ips/{id}/actions`
  local answer, status = cloud(config, "POST", `{path}/assign`, { server = own_id(config) }, { 404, 409, 422, 423 })
  if status == 404 and floating_ip(config, 0).id ~= id then
    -- It was deleted and created again.
    return false
  elseif status == 422 and answer.error.code == "floating_ip_assigned" then
    if floating_ip(config, 0).server == own_id(config) then
      return true
    end
    answer, status = cloud(config, "POST", `{path}/unassign`, nil, BUSY_STATUSES)
    return begin_action(config, answer, status, false)
  end
  return begin_action(config, answer, status, true)
end

-- Returns the path of an object that this server would have to change.
function floating.preflight(config: Settings): string
  own_id(config)
  return `/floating_ips/{floating_ip(config, 30).id}`
end

-- Alias IPs ------------------------------------------------------------------------------------------------

local alias = {}

-- Returns this server's attachment to the network, and that of the server which has the address.
local function attachments(config: Settings, max_age: number): (Attachment, Attachment?)
  local servers = list(config, "servers", max_age, function(object)
    return { id = object.id, networks = object.private_net }
  end)

  local own: Attachment?, holder: Attachment? = nil, nil
  for _, server in servers do
    for _, attached in server.networks do
      if attached.network == tonumber(config.network) then
        local attachment: Attachment = { server = server.id, aliases = attached.alias_ips }
        own = if server.id == own_id(config) then attachment else own
        holder = if table.find(attachment.aliases, address_of(config)) then attachment else holder
      end
    end
  end
  return own or error(`this server is not attached to the network {config.network}`, 0), holder
end

function alias.observe(config: Settings): boolean
  local own, holder = attachments(config, 1)
  return own == holder
end

-- Hetzner does not move an alias. The old server has to lose it first, and each request names all aliases.
function alias.advance(config: Settings): boolean
  -- The call of another address may have ended before its action. A list from before that ends would undo it.
  local running = flip.state.get(RUNNING_KEY)
  if running then
    await_action(config, running, action_state(config, running))
  end

  local own, holder = attachments(config, 0)
  if own == holder then
    return true
  end

  local changed = holder or own
  if holder then
    table.remove(changed.aliases, table.find(changed.aliases, address_of(config)))
  else
    table.insert(changed.aliases, address_of(config))
  end

  local body = { network = tonumber(config.network), alias_ips = flip.json.array(changed.aliases) }
  local answer, status = cloud(config, "POST", `/servers/{changed.server}/actions/change_alias_ips`, body, BUSY_STATUSES)
  return begin_action(config, answer, status, holder == nil)
end

function alias.preflight(config: Settings): string
  return `/servers/{attachments(config, 30).server}`
end

-- The hooks ------------------------------------------------------------------------------------------------

local function kind_of(config: Settings): any
  return if config.network then alias else floating
end

local function move_here(config: Settings)
  local action: Action? = flip.item_state.get("action")
  if action and follow_action(config, action, action_state(config, action.id)) then
    return
  end

  while not kind_of(config).advance(config) do
    flip.sleep(100)
  end
end

local function alive(_: any, config: Settings)
  flip.lock("hetzner_cloud: actions", function()
    move_here(config)
  end, function()
    flip.later(100, "Hetzner is moving another address to this server")
  end)
end

-- An update without fields changes nothing, but a token that may only read is refused.
local function preflight(_: any, config: Settings)
  local path = kind_of(config).preflight(config)
  flip.cached(`hetzner_cloud: {flip.system} may write`, 30, function()
    -- A busy object passes, because Hetzner has accepted the token by then.
    local answer, status = cloud(config, "PUT", path, {}, BUSY_STATUSES)
    is_busy(answer, status)
    return true
  end)
end

local function validate_config(config: Settings, items: { Settings })
  api.validate_urls(config, { "endpoint", "metadata", "proxy" })

  local ipv6_items: { Settings } = {}
  for _, item in items do
    local network = item.network or config.network
    if network and not tonumber(network) then
      error(`\`network\` must be the id of a network, but is "{network}"`, 0)
    elseif item.ip and ip_range.family(item.ip) == "IPv6" then
      for _, other in ipv6_items do
        if other.name ~= item.name and ip_range.contains(`{other.ip}/64`, item.ip) then
          error(`{other.name} and {item.name} are in one Floating IP, which moves as a whole: make them one item`, 0)
        end
      end
      table.insert(ipv6_items, item)
    end
  end
end

local script: Script = {
  settings = { "token", "token_file", "hcloud_token_file", "network", "server", "endpoint", "metadata", "proxy" },
  validate_config = validate_config,
  preflight = preflight,
  alive = alive,
  -- The next holder takes the address in the cloud.
  down = function() end,
  observe_interval = 60000,
  observe = function(_, config) return kind_of(config).observe(config), "Hetzner has it elsewhere" end,
}
return script
