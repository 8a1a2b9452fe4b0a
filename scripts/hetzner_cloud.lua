-- Assigns a Floating IP of Hetzner Cloud to this server: "via": "hetzner_cloud". See docs/clouds.md.
--
-- A project may send 3,600 requests an hour. So addresses that move together share one list.

local api, ip_range = require("api"), require("ip_range")

local function cloud(config, method, path, body, accept)
  local login = { token = config.token, token_file = config.hcloud_token_file or config.token_file }
  local options = { name = "Hetzner", token = api.secret(login, "token", "HCLOUD_TOKEN"), proxy = config.proxy, accept = accept }
  return api.json(method, (config.endpoint or "https://api.hetzner.cloud/v1") .. path, body, options)
end

local function own_id(config)
  return tonumber(config.server or flip.cached("hetzner_cloud: server", math.huge, function()
    local url = `{config.metadata or "http://169.254.169.254"}/hetzner/v1/metadata/instance-id`
    return api.json("GET", url, nil, { name = "the metadata service" })
  end))
end

-- Returns the Floating IP of an address, from a list that is at most `age` seconds old. One of IPv6 is a /64.
local function floating_ip(config, age)
  local all = flip.cached(`hetzner_cloud: list of {flip.system}`, age, function()
    local all, page = {}, 1
    while type(page) == "number" do
      local answer = cloud(config, "GET", `/floating_ips?page={page}&per_page=50`)
      for _, one in answer.floating_ips do all[one.ip] = { id = one.id, server = one.server } end
      page = answer.meta.pagination.next_page
    end
    return all
  end)
  local address = config.ip or flip.item
  for range, one in all do
    if ip_range.contains(range, address) then return one end
  end
  error(`the project has no Floating IP {address}`, 0)
end

-- Forgets the action of an address, and the list that it has outdated.
local function forget(_, config)
  flip.cached(`hetzner_cloud: action of {config.ip or flip.item}`, 0)
  flip.cached(`hetzner_cloud: list of {flip.system}`, 0)
end

local function alive(item, config)
  local name = `hetzner_cloud: action of {config.ip or flip.item}`
  local action = flip.cached(name, 120)
  if not action then
    local address = floating_ip(config, 0.5)
    if address.server == own_id(config) then return true end
    local answer, status = cloud(config, "POST", `/floating_ips/{address.id}/actions/assign`, { server = own_id(config) }, { 409, 423 })
    if status ~= 201 then
      forget(item, config)
      return flip.later(1000, "Hetzner is busy with another action on the address or the server")
    end
    -- 201 is not yet success.
    flip.cached(name, 0, function() return { id = answer.action.id, began = os.clock() } end)
    return flip.later(500, "Hetzner is moving the address")
  end
  local state = cloud(config, "GET", `/actions/{action.id}`).action
  if state.status == "running" then return flip.later(500 + (os.clock() - action.began) * 250, "Hetzner is moving the address") end
  forget(item, config)
  return state.status == "success", type(state.error) == "table" and `Hetzner could not move it: {state.error.message}`
end

return {
  settings = { "token", "token_file", "hcloud_token_file", "server", "endpoint", "metadata", "proxy" },
  observe_interval = 60000,
  observe = function(_, config) return floating_ip(config, 1).server == own_id(config), "Hetzner has it elsewhere" end,
  alive = alive,
  -- The next holder takes the address in the cloud.
  down = forget,
}
