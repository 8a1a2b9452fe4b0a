-- The handler of the system `services` (docs/services.md).
--
-- item: the name of a unit, unless it has another `unit`, an `agent` or a `group` of resources. flip reads its `ip`.

local ocf_agent = require("@flip/ocf_agent")
local resource_group = require("@flip/resource_group")

local keys = { "unit", table.unpack(ocf_agent.keys) }

local function single(name: string, config: Settings): Settings
  local spec: Settings = {}
  for _, key in keys do
    spec[key] = config[key]
  end

  if spec.agent then
    spec.id = spec.id or name
  else
    spec.unit = spec.unit or name
  end
  return spec
end

local script: Script = resource_group.script(keys, single)
return script
