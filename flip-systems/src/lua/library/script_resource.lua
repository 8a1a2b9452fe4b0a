-- A script of the user as a resource of `resource_group`. The other keys of the resource are its settings.

local daemon = (flip :: any).group

local function new(spec: Settings, context: any): any
  if type(spec.script) ~= "string" then
    error("`script` must be the name of a script", 0)
  elseif not context.is_services then
    error("a script can be a resource only in the system `services`", 0)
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
    state = function(is_probe: boolean): (string, string?)
      local is_here, why = call("observe", if is_probe then "adopted" else "drift")
      if is_here == nil then
        return daemon.get(context.id) or "stopped", "it was not started"
      end
      return if is_here then "running" elseif daemon.get(context.id) then "failed" else "stopped", why
    end,
    start = function()
      -- A start that fails may leave something for `down`.
      daemon.set(context.id, "failed")
      must_call("alive")
      daemon.set(context.id, "running")
    end,
    stop = function()
      must_call("down")
      daemon.set(context.id, nil)
    end,
    preflight = function() must_call("preflight") end,
  }
end

return {
  keys = { "script" },
  takes_any_key = true,
  new = new,
  name_of = function(spec: Settings): string return tostring(spec.script) end,
}
