-- Takes an address from an interface, as the native handler of this name does.
--
-- item: an address, with a prefix or without. Settings: `interface`.

local script: Script = {
  down = function(_, config) flip.ip.del(flip.item, config.interface) end,
}
return script
