-- Routes a failover address of Hetzner's dedicated servers to this server. See docs/clouds.md.
--
-- Hetzner answers when the address is routed: after 40 to 60 seconds, at most 180. So the system needs
-- `"timeout": 240000`. An account may ask for 50 switches and 100 states an hour, and three refused
-- logins block the server for ten minutes.

local api, encode = require("api"), require("encode")

local LONGEST_SWITCH, LEAST_TIMEOUT, BLOCK_SECONDS = 180000, 60000, 600

-- Returns the status, the code of an error, and the server to which the address is routed.
local function robot(config, method, body)
  local user, password = api.secret(config, "user", "HETZNER_USER"), api.secret(config, "password", "HETZNER_PASSWORD")
  local refusal, answer = `hetzner_failover: {flip.sha256(`{user}:{password}`)} is refused`, nil
  local function send()
    answer = api.request("Hetzner", {
      method = method,
      url = `{config.endpoint or "https://robot-ws.your-server.de"}/failover/{config.ip or flip.item}`,
      headers = { authorization = `Basic {encode.base64(`{user}:{password}`)}`, ["content-type"] = "application/x-www-form-urlencoded" },
      body = body, timeout = body and LONGEST_SWITCH, proxy = config.proxy,
    }, { 500 })
    return answer.status == 401 or nil
  end
  -- Queries take turns inside the cache, so only one of them tries a wrong password.
  if body then
    send()
  elseif flip.cached(refusal, BLOCK_SECONDS, send) then
    error(`Hetzner refuses user {user} with this password; flip asks again with another, or after 10 minutes`, 0)
  end
  return answer.status, answer.body:match('"code":%s*"(.-)"'), answer.body:match('"active_server_ip":%s*"(.-)"')
end

local function observe(_, config)
  -- `down` does nothing, so a daemon that starts need not know.
  if flip.reason == "adopted" then return false end
  local status, code, server = robot(config, "GET")
  if status ~= 200 then error(`Hetzner answered {status}: {code}`, 0) end
  return server == api.need(config, "server_ip"), `Hetzner routes it to {server}`
end

local function alive(_, config)
  local own, pause = api.need(config, "server_ip"), config.pause or 10000
  if flip.timeout < LEAST_TIMEOUT then
    return false, `Hetzner needs 40 to 60 s for a switch, and hooks of this system have {flip.timeout / 1000} s: set its "timeout" to 240000`
  end
  if flip.cached("hetzner_failover: limit", BLOCK_SECONDS) then
    return flip.later(6 * pause, "Hetzner's limit of 50 switches an hour is used up")
  end
  -- If this is refused by its own limit, the switch tells.
  local _, _, server = robot(config, "GET")
  if server == own then return true end
  local lock = `hetzner_failover: {config.ip or flip.item} is leaving {server}`
  if flip.cached(lock, 4 * pause / 1000) then return flip.later(pause, "another switch of the address is under way") end
  local status, code = robot(config, "POST", encode.form({ active_server_ip = own }))
  if status == 200 or code == "FAILOVER_ALREADY_ROUTED" then
    return true
  elseif code == "FAILOVER_LOCKED" then
    flip.cached(lock, 0, os.time)
    return flip.later(pause, "another switch of the address is under way")
  elseif code == "RATE_LIMIT_EXCEEDED" then
    flip.cached("hetzner_failover: limit", 0, os.time)
    return flip.later(6 * pause, "Hetzner's limit of 50 switches an hour is used up")
  end
  return false, `Hetzner answered {status}: {code}`
end

return {
  settings = { "server_ip", "user", "password", "password_file", "pause", "endpoint", "proxy" },
  observe_interval = 1800000,
  observe = observe,
  alive = alive,
  -- The next holder takes the address.
  down = function() end,
}
