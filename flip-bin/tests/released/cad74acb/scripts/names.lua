return {
  settings = { "zone" },
  validate_config = function(config) return config.zone ~= nil, "`zone` is missing" end,
  preflight = function() return true end,
  alive = function(_, config) flip.item_state.set("zone", config.zone) end,
  down = function() end,
}
