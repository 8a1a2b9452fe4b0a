-- IP addresses and ranges of them. Inside, an address is a string of 4 or 16 bytes, which Lua can compare.

local function parse(text)
  local octets = { text:match("^(%d%d?%d?)%.(%d%d?%d?)%.(%d%d?%d?)%.(%d%d?%d?)$") }
  if #octets == 4 then
    local ok, bytes = pcall(string.char, table.unpack(octets))
    return if ok then bytes else nil
  end
  local function groups(part)
    local bytes = ""
    for _, group in if part == "" then {} else part:split(":") do
      if not group:match("^%x%x?%x?%x?$") then return nil end
      bytes ..= string.pack(">I2", tonumber(group, 16))
    end
    return bytes
  end
  local before, after = text:match("^(.-)::(.*)$")
  local head, tail = groups(before or text), groups(after or "")
  if not head or not tail or (if before then #head + #tail > 14 else #head ~= 16) then return nil end
  return head .. ("\0"):rep(16 - #head - #tail) .. tail
end

-- IPv6 is written as RFC 5952 says: the longest run of zeros becomes "::".
local function format(bytes)
  if #bytes == 4 then return table.concat({ bytes:byte(1, 4) }, ".") end
  local text = (":%x"):rep(8):format(string.unpack((">I2"):rep(8), bytes)) .. ":"
  for zeros = 8, 2, -1 do
    local from, to = text:find((":0"):rep(zeros) .. ":", 1, true)
    if from then return text:sub(2, from - 1) .. "::" .. text:sub(to + 1, -2) end
  end
  return text:sub(2, -2)
end

local function successor(bytes)
  local head, last, carried = bytes:match("^(.*)([^\255])(\255*)$")
  return head and head .. string.char(last:byte() + 1) .. ("\0"):rep(#carried)
end

-- Returns the first and the last address of "A", "A-B" or "A/PREFIX".
local function bounds(range)
  local from, separator, rest = range:match("^%s*([%x.:]*)%s*([-/]?)%s*(.-)%s*$")
  local first = parse(from)
  local last = if separator == "-" then parse(rest) elseif separator == "" and rest == "" then first else nil
  local prefix = separator == "/" and tonumber(rest:match("^%d+$"))
  if first and prefix and prefix <= 8 * #first then
    local network = first
    first, last = "", ""
    for at = 1, #network do
      local size = 2 ^ math.clamp(8 * at - prefix, 0, 8)
      local low = network:byte(at) // size * size
      first, last = first .. string.char(low), last .. string.char(low + size - 1)
    end
  end
  if not first or not last or #first ~= #last or first > last then
    error(`found "{range}", expected a range such as 10.0.0.100-10.0.0.200 or fd00::100/120`, 0)
  end
  return first, last
end

local function list(ranges)
  return if type(ranges) == "table" then ranges else { ranges }
end

local ip_range = {}

-- Returns the usual spelling of an address, or nil if it is none.
function ip_range.canonical(address)
  local bytes = parse(address)
  return bytes and format(bytes)
end

-- Returns "IPv4" or "IPv6".
function ip_range.family(address)
  return if address:find(":", 1, true) then "IPv6" else "IPv4"
end

-- Returns whether a range, or one of a list, has the address.
function ip_range.contains(ranges, address)
  local bytes = parse(address) or ""
  for _, range in list(ranges) do
    local first, last = bounds(range)
    if #bytes == #first and first <= bytes and bytes <= last then return true end
  end
  return false
end

-- Returns a function that yields the addresses of one family in turn, and then nil.
function ip_range.each(ranges, family)
  return coroutine.wrap(function()
    for _, range in list(ranges) do
      local bytes, last = bounds(range)
      while bytes and bytes <= last and (#bytes == 4) == (family == "IPv4") do
        coroutine.yield(format(bytes))
        bytes = successor(bytes)
      end
    end
    while true do coroutine.yield(nil) end
  end)
end

return ip_range
