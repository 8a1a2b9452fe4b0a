return {
  runs_services = true,
  alive = function() flip.item_state.set("up", true) end,
  observe = function() return flip.item_state.get("up") == true end,
  down = function() flip.sleep(900) end,
}
