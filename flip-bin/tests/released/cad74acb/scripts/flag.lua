-- A resource of a service. It fails on the server that the setting `fails_on` names.
return {
  settings = { "fails_on" },
  alive = function(_, config)
    assert(flip.node ~= config.fails_on, "the disk is missing")
    flip.item_state.set("up", true)
  end,
  observe = function() return flip.item_state.get("up") == true end,
  down = function() flip.item_state.set("up", nil) end,
}
