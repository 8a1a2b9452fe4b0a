-- Puts an address on an interface and announces it, as the native handler of this name does. To use it in the
-- native one's place, copy it under another name: native handlers come first.
--
-- item: an address, with a prefix or without. Settings: `interface`.

local script: Script = {
  alive = function(_, config) flip.ip.add(flip.item, config.interface) end,
  announce = function(_, config) flip.ip.announce(flip.item, config.interface) end,
}
return script
