-- Marks the one server that runs a set of cron jobs: the file <directory>/<item> is there where the item is.
--
--   */5 * * * *  root  [ -e /run/flip-cron/reports ] && /usr/local/bin/reports
--
-- Settings: `directory`, which must be there.

local function path(config: Settings): string
  if string.find(flip.item, "/", 1, true) or string.sub(flip.item, 1, 1) == "." then
    error("an item of cron_leader is the name of a file, found " .. flip.item)
  elseif config.directory == nil then
    error("`directory` is missing in the settings")
  end
  return `{config.directory}/{flip.item}`
end

local function run(command: string, arguments: { string }, options: ExecOptions?): (boolean, string)
  local code, _, stderr = flip.exec(command, arguments, options)
  return code == 0, stderr
end

local script: Script = {
  alive = function(_, config)
    return run("tee", { path(config) }, { stdin = flip.node .. "\n" })
  end,
  down = function(_, config)
    return run("rm", { "-f", path(config) })
  end,
  -- A crash leaves the file behind, and the next start finds it.
  observe = function(_, config)
    return (pcall(flip.read, path(config)))
  end,
}
return script
