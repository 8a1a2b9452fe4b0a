-- Runs OCF resource agents, as Pacemaker does, on the holder of an item (docs/services-details.md).
--
-- item: any name. Settings: an `agent` with its `params` and options, or a `group` of several; `ip`, `interface`.

local ocf_agent = require("@flip/ocf_agent")
local resource_group = require("@flip/resource_group")

local script: Script = resource_group.script(ocf_agent.keys, function(name: string, config: Settings): Settings
  local spec: Settings = {}
  for _, key in ocf_agent.keys do
    spec[key] = config[key]
  end
  spec.id = spec.id or name
  return spec
end)

-- Agents mount disks, change users, and leave their services running.
script.needs_host = true
return script
