-- A script of the user as a resource of `resource_group`. The other keys of the resource are its settings.

local daemon = (flip :: any).group

local function new(spec: Settings, context: any): any
  if type(spec.script) ~= "string" then
    error("`script` must be the name of a script", 0)
  end

  -- Returns nil if the script lacks an optional function.
  local function call(name: string, reason: string?): (boolean?, string?)
    local own = table.clone(spec)
    own.name = flip.item
    local settings, config = flip.json.encode(own), flip.json.encode(context.config)
    return daemon.call(spec.script, name, reason or flip.reason, settings, config)
  end

  local function must_call(name: string)
    local has_succeeded, why = call(name)
    if has_succeeded == false then
      error(why, 0)
    end
  end

  return {
    is_address = false,
    is_per_item = true,
    state = function(is_probe: boolean): (string, string?)
      local result = context.start_result()
      local if_not_running = if result then "failed" else "stopped"
      local is_here, why = call("observe", if is_probe then "adopted" else "drift")
      if is_here == nil then
        return if result == "running" then result else if_not_running, "it was not started"
      end
      return if is_here then "running" else if_not_running, why
    end,
    probe = function(): boolean? return (call("observe", "adopted")) end,
    start = function(): string?
      if not daemon.has_script(spec.script) then
        return "there is no such script"
      end
      must_call("alive")
      return nil
    end,
    stop = function() must_call("down") end,
    preflight = function() must_call("preflight") end,
  }
end

return {
  keys = { "script" },
  takes_any_key = true,
  new = new,
  name_of = function(spec: Settings): string return tostring(spec.script) end,
}
