-- Writes each record into a file beside the config, for dnsmasq's `addn-hosts`.
return {
  alive = function(_, config) flip.write(`{flip.item}.{flip.node}.hosts`, `{config.address} {flip.item}\n`) end,
  down = function() flip.write(`{flip.item}.{flip.node}.hosts`, "") end,
}
