-- Runs units of systemd on the holder of an item (docs/services-details.md).
--
-- item: the name of a unit. Settings: `unit` if its name is another, or a `group` of several; `ip`, `interface`.

local resource_group = require("@flip/resource_group")

local script: Script = resource_group.script({ "unit" }, function(name: string, config: Settings): Settings
  return { unit = config.unit or name }
end)
return script
