--!strict
-- Sets up the environment of every script. It is trusted: it runs before the sandbox is closed, and
-- keeps references to functions that scripts cannot reach.
-- Arguments: a loader that creates flip's native functions by name; the setting `unsafe_lua`.
local native, unsafe = ...

local error, type, setmetatable = error, type, setmetatable
local rawlen, rawget, rawset, running = rawlen, rawget, rawset, coroutine.running
local info = debug.info

-- These library functions can run for long without being interrupted. For large inputs they are
-- replaced by equivalents that can be stopped at the deadline.
local sort, move = table.sort, table.move
table.sort = function(list, before)
	if rawlen(list) > 1000 then
		local compare = before
		if compare == nil then
			before = function(a, b)
				return a < b
			end
		else
			before = function(a, b)
				return compare(a, b)
			end
		end
	end
	return sort(list, before)
end
table.move = function(from, first, last, to, into)
	if type(first) ~= "number" or type(last) ~= "number" or last - first < 1000 then
		return move(from, first, last, to, into)
	end
	local target = if into == nil then from else into
	if to > last or to <= first or target ~= from then
		for at = 0, last - first do
			rawset(target, to + at, rawget(from, first + at))
		end
	else
		for at = last - first, 0, -1 do
			rawset(target, to + at, rawget(from, first + at))
		end
	end
	return target
end
local find, native_find = string.find, nil
string.find = function(s, pattern, init, literal)
	if type(s) == "string" and #s > 1000 and type(pattern) == "string" and #pattern > 1 then
		if literal or not find(pattern, "[%^%$%*%+%?%.%(%[%%%-]") then
			native_find = native_find or native("string_find")
			return native_find(s, pattern, init)
		end
	end
	return find(s, pattern, init, literal)
end
local split, native_split = string.split, nil
string.split = function(s, separator)
	if type(s) == "string" and #s > 1000 and type(separator) == "string" and #separator > 1 then
		native_split = native_split or native("string_split")
		return native_split(s, separator)
	end
	return split(s, separator)
end

-- `main` is the coroutine of the call. `waiting` is the pending asynchronous function with its file
-- and line, for the timeout message. `context` has the values of `flip` that are not functions.
local main, waiting, context

local function checked(ok, first, ...)
	waiting = nil
	if not ok then
		error(first, 3)
	end
	return first, ...
end

-- Native functions return true and their results, or false and a message, which becomes an error.
local function wrap(name, f, is_async)
	if not is_async then
		return function(...)
			return checked(f(...))
		end
	end
	return function(...)
		if running() ~= main then
			error("flip." .. name .. " is asynchronous and cannot be called from a coroutine of the script", 2)
		end
		local file, line = info(2, "sl")
		if file == "flip" then
			file, line = info(3, "sl")
		end
		waiting = { name, file, line }
		return checked(f(...))
	end
end

local function lazy(prefix, groups)
	local known = {}
	return setmetatable({}, {
		__index = function(_, name)
			local value = known[name]
			if value ~= nil then
				return value
			end
			if groups and groups[name] then
				value = groups[name]
			elseif prefix == "" and context ~= nil and context[name] ~= nil then
				return context[name]
			elseif type(name) == "string" then
				local f, is_async = native(prefix .. name)
				if f == nil then
					return nil
				end
				value = if type(f) == "function" then wrap(prefix .. name, f, is_async) else f
			end
			known[name] = value
			return value
		end,
		__newindex = function()
			error("the table flip is read-only", 2)
		end,
		__metatable = "locked",
	})
end

-- The two halves of `flip.cached`.
local lookup, store
local function cached(name, seconds, make)
	lookup = lookup or wrap("cached", native("cache_lookup"))
	store = store or wrap("cached", native("cache_store"))
	local value = lookup(name, seconds)
	if value ~= nil then
		return value
	end
	local ok, result = pcall(make or function() end)
	store(name, if ok then result else nil)
	if not ok then
		error(result, 0)
	end
	return result
end

-- The two halves of `flip.lock`.
local acquire, release
local function unlock(name, ok, ...)
	release = release or native("lock_release")
	release(name)
	if not ok then
		error((...), 0)
	end
	return ...
end
local function lock(name, body, if_busy)
	if type(name) ~= "string" or type(body) ~= "function" or (if_busy ~= nil and type(if_busy) ~= "function") then
		error("lock: expected a name, and one or two functions", 2)
	end
	acquire = acquire or wrap("lock", native("lock_acquire"))
	if not acquire(name, if_busy == nil) then
		return if_busy()
	end
	return unlock(name, pcall(body))
end

local LOADING, modules = {}, {}
require = function(name)
	if modules[name] == LOADING then
		error(`the module "{name}" requires itself`, 2)
	elseif modules[name] == nil then
		local chunk = type(name) == "string" and native("load_module")(name)
		if not chunk then
			error(`no module "{name}": expected require("NAME") for NAME.lua in the scripts folder, or a built-in module`, 2)
		end
		modules[name] = LOADING
		local value = chunk()
		modules[name] = if value == nil then true else value
	end
	return modules[name]
end

flip = lazy("", {
	cached = cached,
	lock = lock,
	log = lazy("log.", nil),
	json = lazy("json.", nil),
	ip = lazy("ip.", nil),
	codec = lazy("codec.", nil),
	group = lazy("group.", nil),
	state = lazy("state.", nil),
	item_state = lazy("item_state.", nil),
})

print = function(...)
	flip.log.info(...)
end

if not unsafe then
	for _, name in { "collectgarbage", "getfenv", "setfenv", "loadstring", "newproxy", "gcinfo", "debug" } do
		_G[name] = nil
	end
end

local function verdict(on_nothing, result, why)
	-- A reason is a string. `api.json` returns nil and a number for an empty answer.
	if result == nil and type(why) == "string" then
		return false, why
	elseif result == nil and on_nothing == "absent" then
		return true, nil, true
	elseif result == nil and on_nothing == "no" then
		return false, "the script returned nothing; expected true, or false and a reason"
	elseif result == nil or result == true then
		return true
	elseif result == false then
		return false, if why == nil then "the script returned false" else tostring(why)
	end
	return nil, "the script returned a " .. type(result) .. "; expected nothing, true, or false and a reason"
end

-- Runs one call: the chunk, and then the function for this hook if the chunk returned a table.
-- Returns true; false and the reason for a failure; or nil and the mistake in the script.
-- A third result is true if the script has no function for an optional hook. A fourth one has the
-- results of a pool's `items`, whose last version stands in place of the item. So does the list of
-- items for `validate_config`.
local function run(chunk, hook, optional, item, config, globals, on_nothing)
	main, context = running(), globals
	local result, why = chunk(item, config)
	if type(result) == "table" then
		local f = result[hook]
		if f == nil then
			if optional then
				return true, nil, true
			end
			return nil, "the script has no function `" .. hook .. "`"
		end
		if hook == "validate_config" then
			return verdict("yes", f(config, item))
		elseif hook ~= "items" then
			return verdict(on_nothing, f(item, config))
		end
		local items, version = f(config, item)
		-- Nil and a string mean "unchanged" only in answer to a version.
		if items == false or items == nil and item == nil and type(version) == "string" then
			return verdict("yes", items, version)
		end
		return true, nil, false, { items = items, version = version }
	end
	return verdict(on_nothing, result, why)
end

local function wait_location()
	if waiting then
		return waiting[1], waiting[2], waiting[3]
	end
	return nil
end

-- For plugins, whose functions run one after the other in one state.
local function set_globals(globals)
	context = globals
end

local function enter(f, ...)
	main = running()
	return f(...)
end

return run, wait_location, set_globals, enter
