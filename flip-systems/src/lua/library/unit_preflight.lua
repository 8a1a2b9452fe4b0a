-- Tests whether this server could run a unit as a resource, and whether only flip would start it.

local systemctl = require("@flip/systemctl")

-- The targets that a boot reaches.
local BOOT_TARGETS = { "default.target", "graphical.target", "multi-user.target" }
-- The dependencies by which another unit starts this one. `PartOf=` and `Requisite=` start nothing.
local PULLING_PROPERTIES = { "RequiredBy", "WantedBy", "BoundBy", "UpheldBy" }

-- Returns the units whose start also starts this one. Targets come first, because they are nearer to a boot.
local function pullers_of(properties: { [string]: string }): { string }
  local pullers = {}
  for _, property in PULLING_PROPERTIES do
    for _, unit in systemctl.units_in(properties[property]) do
      table.insert(pullers, if string.find(unit, "%.target$") then 1 else #pullers + 1, unit :: string)
    end
  end
  return pullers
end

local function is_started_at_boot(unit: string, seen: { [string]: boolean }): boolean
  if table.find(BOOT_TARGETS, unit) then
    return true
  elseif seen[unit] then
    return false
  end

  seen[unit] = true
  for _, puller in pullers_of(systemctl.show(unit)) do
    if is_started_at_boot(puller, seen) then
      return true
    end
  end
  return false
end

-- Returns what to do about a unit that a boot would start; nil if none would.
local function remedy_for_boot(unit: string, properties: { [string]: string }): string?
  if properties.UnitFileState == "enabled" then
    return `run systemctl disable {unit}`
  end

  local seen = {}
  for _, puller in pullers_of(properties) do
    if is_started_at_boot(puller, seen) then
      local is_from_fstab = string.find(unit, "%.mount$") and properties.UnitFileState == "generated"
      return if is_from_fstab and string.find(puller, "%-fs%.target$")
        then "give it noauto in /etc/fstab"
        else `{puller} pulls it in: disable that`
    end
  end
  return nil
end

-- Returns the units for which a unit only stands, as Debian's `postgresql` does; nil if it runs something itself.
-- `systemctl stop` does not wait for those, and their failure does not show.
local function real_units(unit: string, properties: { [string]: string }): string?
  local parts = properties.ConsistsOf or ""
  if string.find(unit, "%.target$") then
    return if parts ~= "" then parts else properties.Wants or ""
  end
  local does_nothing = properties.Type == "oneshot" and string.find(properties.ExecStart or "", "path=%S*/true ;")
  return if does_nothing and parts ~= "" then parts else nil
end

local function preflight(unit: string)
  local properties = systemctl.show(unit)
  if properties.LoadState ~= "loaded" then
    error(`systemd cannot load {unit}: {properties.LoadState}`, 0)
  end

  local parts = real_units(unit, properties)
  if parts then
    error(`{unit} only stands for other units; name those instead: {parts}`, 0)
  end
  local remedy = remedy_for_boot(unit, properties)
  if remedy then
    error(`{unit} would start at boot without flip; {remedy}`, 0)
  end

  local _, user = flip.exec("id", { "-u" })
  if tonumber(user) ~= 0 then
    error('only root may start units; set "context": "host"', 0)
  end
end

return { preflight = preflight }
