-- Runs a program of yours where an item arrives or leaves, as the original flip did: its first argument is the
-- item, its second one all settings as JSON. It succeeds with exit code 0; what it writes to standard error is the
-- reason otherwise.
--
-- Settings: `alive_command`, `down_command`: a path, or a list with the path and arguments that come first.

local function run(command: any, config: Settings): (boolean, string?)
  if not command then
    return true, nil
  end

  local is_list = type(command) == "table"
  local arguments: { string } = if is_list then table.clone(command :: any) else { command :: any }
  local path = table.remove(arguments, 1) or ""
  table.insert(arguments, flip.item)
  table.insert(arguments, flip.json.encode(config))

  -- The hook's own time is the limit.
  local env = { FLIP_REASON = flip.reason, FLIP_NODE = flip.node }
  local code, stdout, stderr = flip.exec(path, arguments, { timeout = 3600000, env = env })
  if #stdout > 0 then
    flip.log.debug(stdout)
  end
  return code == 0, `{path} ended with {code}: {stderr}`
end

local script: Script = {
  alive = function(_, config) return run(config.alive_command, config) end,
  down = function(_, config) return run(config.down_command, config) end,
}
return script
