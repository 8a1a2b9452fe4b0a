-- Routes a failover address or subnet of Hetzner's dedicated servers to this server. See docs/clouds.md.
--
-- Hetzner answers when the address is routed: after 40 to 60 seconds, at most 180. So the system needs
-- `"timeout": 240000`. An account may ask for 50 switches and 100 states an hour, and three refused
-- logins block the server for ten minutes. So no request is repeated that cannot succeed.

local api = require("api")
local encode = require("encode")
local ip_range = require("ip_range")

local LONGEST_SWITCH = 180000
local LEAST_TIMEOUT = 60000
local SWITCHES_PER_HOUR = 50
-- For so many seconds a refusal is remembered, and the list of the account's addresses.
local MEMORY_SECONDS = 600
-- The wait after a switch that got no answer doubles up to so many pauses. With the default pause, that
-- stays within the limit of switches.
local MAX_BACKOFF_PAUSES = 8

local LIMIT_KEY = "hetzner_failover: the limit is used up"
local LIMIT_REASON = `Hetzner's limit of {SWITCHES_PER_HOUR} switches an hour is used up`
local BUSY_REASON = "another switch of the address is under way"

local function address_of(config: Settings): string
  return config.ip or flip.item
end

-- Returns this server's main address of the item's family.
local function own_address(config: Settings): string
  if ip_range.family(address_of(config)) == "IPv6" and config.server_ipv6 then
    return api.need(config, "server_ipv6")
  end

  local own = api.need(config, "server_ip")
  if ip_range.family(own) ~= ip_range.family(address_of(config)) then
    error(`\`server_ip\` is of another family than {address_of(config)}: set \`server_ipv6\` as well`, 0)
  end
  return own
end

local function is_own_address(config: Settings, server: any): boolean
  return type(server) == "string" and ip_range.canonical(server) == ip_range.canonical(own_address(config))
end

-- Returns the status, and the answer's JSON. `retry` is as in api.request.
local function robot(config: Settings, method: string, path: string, body: string?, retry: boolean?): (number, any)
  local user = api.secret(config, "user", "HETZNER_USER")
  local login = `{user}:{api.secret(config, "password", "HETZNER_PASSWORD")}`
  local login_key = `hetzner_failover: login {flip.sha256(login)}`
  local refusal = `Hetzner refuses user {user} with this password; flip asks again with another, or after 10 minutes`

  local function send(): Response
    if flip.state.get(login_key) == "refused" then
      error(refusal, 0)
    end

    local answer = api.request("Hetzner", {
      method = method,
      url = (config.endpoint or "https://robot-ws.your-server.de") .. path,
      headers = {
        authorization = `Basic {encode.base64(login)}`,
        ["content-type"] = "application/x-www-form-urlencoded",
      },
      body = body,
      timeout = if body then LONGEST_SWITCH else nil,
      proxy = config.proxy,
    }, { 500 }, retry)

    flip.state.set(login_key, if answer.status == 401 then "refused" else "accepted", MEMORY_SECONDS)
    return answer
  end

  -- Only one hook at a time tries a login that may be wrong.
  local answer = if flip.state.get(login_key) == "accepted" then send() else flip.lock(login_key, send)
  if answer.status == 401 then
    error(refusal, 0)
  end
  local is_json, value = pcall(flip.json.decode, answer.body)
  return answer.status, if is_json and type(value) == "table" then value else {}
end

local function error_code(answer: any): string?
  return answer.error and answer.error.code
end

local function subnet_key(config: Settings): string
  return `hetzner_failover: subnet of {address_of(config)}`
end

-- Returns the address by which Hetzner knows the item, as far as that is known. For a subnet, and so for all
-- of IPv6, it is the network address.
local function failover_ip(config: Settings): string
  return flip.state.get(subnet_key(config)) or address_of(config)
end

-- Finds that address in the account's list.
local function look_up(config: Settings)
  local all = flip.cached(`hetzner_failover: list of {flip.system}`, MEMORY_SECONDS, function()
    local status, answer = robot(config, "GET", "/failover")
    if status ~= 200 and status ~= 404 then
      error(`Hetzner answered {status}: {error_code(answer)}`, 0)
    end
    return if status == 200 then answer else {}
  end)

  for _, entry in all do
    local subnet = `{entry.failover.ip}/{ip_range.prefix_length(entry.failover.netmask)}`
    if ip_range.contains(subnet, address_of(config)) then
      return flip.state.set(subnet_key(config), entry.failover.ip)
    end
  end

  local why = `the account has no failover address or subnet with {address_of(config)}`
  flip.state.set(`hetzner_failover: {address_of(config)} is unknown`, why, MEMORY_SECONDS)
  error(why, 0)
end

-- Returns the status, and the JSON that says where the address is routed.
local function query(config: Settings): (number, any)
  local unknown = flip.state.get(`hetzner_failover: {address_of(config)} is unknown`)
  if unknown then
    error(unknown, 0)
  end

  local status, answer = robot(config, "GET", `/failover/{failover_ip(config)}`)
  if status == 404 then
    look_up(config)
    return robot(config, "GET", `/failover/{failover_ip(config)}`)
  end
  return status, answer
end

local function observe(_: any, config: Settings): (boolean, string?)
  -- `down` does nothing, so a daemon that starts need not know.
  if flip.reason == "adopted" then
    return false, nil
  end

  local status, answer = query(config)
  if status ~= 200 then
    error(`Hetzner answered {status}: {error_code(answer)}`, 0)
  end
  local server = answer.failover.active_server_ip
  return is_own_address(config, server), `Hetzner routes it to {if type(server) == "string" then server else "no server"}`
end

local function timeout_problem(): string?
  if flip.timeout >= LEAST_TIMEOUT then
    return nil
  end
  local seconds = flip.timeout / 1000
  return `Hetzner needs 40 to 60 s for a switch, and hooks of this system have {seconds} s: set its "timeout" to 240000`
end

-- Asks for the switch. `former` is the server that has the address now.
local function switch(config: Settings, former: string, pause: number): (boolean, string?)
  local ip, own = failover_ip(config), own_address(config)
  -- Its value says why no switch is asked for just now.
  local backoff_key = `hetzner_failover: {ip} is leaving {former}`
  local refusal_key = `hetzner_failover: {ip} cannot go to {own}`
  local failures_key = `hetzner_failover: failed switches of {ip}`

  local refusal = flip.state.get(refusal_key)
  if refusal then
    return false, refusal
  end

  local backoff_reason = flip.state.get(backoff_key)
  if backoff_reason then
    flip.later(pause, backoff_reason)
  elseif not api.spend("Hetzner's switches", SWITCHES_PER_HOUR, 3600) then
    flip.later(6 * pause, LIMIT_REASON)
  end

  -- The short pauses of the library's retry would use up the switches. A lasting error, such as a refused
  -- login, is raised by the query of the next call.
  local body = encode.form({ active_server_ip = own })
  local has_answer, status, answer = pcall(robot, config, "POST", `/failover/{ip}`, body, false)
  if not has_answer then
    local why = tostring(status)
    local failures = flip.state.incr(failures_key, 1, 3600)
    local backoff = pause * math.min(2 ^ (failures - 1), MAX_BACKOFF_PAUSES)
    flip.state.set(backoff_key, why, backoff / 1000)
    flip.later(backoff, why)
  end

  local code = error_code(answer)
  flip.state.set(failures_key, nil)

  if status == 200 or code == "FAILOVER_ALREADY_ROUTED" then
    return true, nil
  elseif code == "FAILOVER_LOCKED" then
    -- A query tells when that one has ended, and does not count as a switch.
    flip.state.set(backoff_key, BUSY_REASON, 4 * pause / 1000)
    flip.later(pause, BUSY_REASON)
  elseif code == "RATE_LIMIT_EXCEEDED" then
    flip.state.set(LIMIT_KEY, true, MEMORY_SECONDS)
    flip.later(6 * pause, LIMIT_REASON)
  end

  local why = `Hetzner answered {status}: {code}`
  -- An answer without a code may be that of a proxy, which says nothing about the next request.
  if code and status < 500 then
    flip.state.set(refusal_key, why, MEMORY_SECONDS)
  end
  return false, why
end

local function alive(_: any, config: Settings): (boolean, string?)
  local pause = config.pause or 10000
  own_address(config)
  if timeout_problem() then
    return false, timeout_problem()
  elseif flip.state.get(LIMIT_KEY) then
    flip.later(6 * pause, LIMIT_REASON)
  end

  -- If the query is refused by its own limit, the switch tells.
  local _, answer = query(config)
  local server = answer.failover and answer.failover.active_server_ip
  if is_own_address(config, server) then
    return true, nil
  end

  -- Several addresses of one subnet need one switch.
  return flip.lock(`hetzner_failover: switch of {failover_ip(config)}`, function(): (boolean, string?)
    return switch(config, tostring(server), pause)
  end, function(): (boolean, string?)
    return flip.later(pause, BUSY_REASON), nil
  end)
end

-- Robot has no dry run. This shows that the login works, and that the account has the address.
local function preflight(_: any, config: Settings): (boolean, string?)
  own_address(config)
  look_up(config)
  return timeout_problem() == nil, timeout_problem()
end

local function validate_config(config: Settings)
  api.validate_urls(config, { "endpoint", "proxy" })
  for _, name in { "server_ip", "server_ipv6" } do
    if config[name] and not ip_range.canonical(tostring(config[name])) then
      error(`\`{name}\` must be the server's main address, but is "{config[name]}"`, 0)
    end
  end
end

local script: Script = {
  settings = { "server_ip", "server_ipv6", "user", "password", "password_file", "pause", "endpoint", "proxy" },
  validate_config = validate_config,
  preflight_interval = 1800000,
  preflight = preflight,
  alive = alive,
  -- The next holder takes the address.
  down = function() end,
  observe_interval = 1800000,
  observe = observe,
}
return script
