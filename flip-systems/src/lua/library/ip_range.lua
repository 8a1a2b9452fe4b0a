-- IP addresses and ranges of them. Inside, an address is a string of 4 or 16 bytes, which Lua can compare.

local codec = (flip :: any).codec
local parse: (text: string) -> string? = codec.parse_ip
local format: (bytes: string) -> string = codec.format_ip

local function successor(bytes: string): string?
  local head, last, carried = string.match(bytes, "^(.*)([^\255])(\255*)$")
  if not head or not last or not carried then
    return nil
  end
  return head .. string.char(string.byte(last) + 1) .. string.rep("\0", #carried)
end

-- Returns the first and the last address of a subnet.
local function subnet_bounds(address: string, prefix: number): (string, string)
  local first, last = "", ""
  for at = 1, #address do
    local size = 2 ^ math.clamp(8 * at - prefix, 0, 8)
    local low = string.byte(address, at) // size * size
    first ..= string.char(low)
    last ..= string.char(low + size - 1)
  end
  return first, last
end

-- Returns the first and the last address of "A", "A-B" or "A/PREFIX".
local function bounds(range: string): (string, string)
  local from, separator, rest = string.match(tostring(range), "^%s*([%x.:]*)%s*([-/]?)%s*(.-)%s*$")
  local first = parse(from or "")
  local last = if separator == "-" then parse(rest or "") elseif separator == "" and rest == "" then first else nil

  local prefix = if separator == "/" then tonumber(string.match(rest or "", "^%d+$") or "") else nil
  if first and prefix and prefix <= 8 * #first then
    return subnet_bounds(first, prefix)
  elseif first and last and #first == #last and first <= last then
    return first, last
  end
  error(`found "{range}", expected a range such as 10.0.0.100-10.0.0.200 or fd00::100/120`, 0)
end

local function list(ranges: any): { string }
  return if type(ranges) == "table" then ranges :: any else { ranges }
end

local ip_range = {}

-- Returns the usual spelling of an address, or nil if it is none.
function ip_range.canonical(address: string): string?
  local bytes = parse(address)
  return if bytes then format(bytes) else nil
end

-- Returns "IPv4" or "IPv6".
function ip_range.family(address: string): string
  return if string.find(address, ":", 1, true) then "IPv6" else "IPv4"
end

-- Returns the number of bits that are set in a netmask.
function ip_range.prefix_length(netmask: string): number
  local bytes = parse(netmask) or ""
  local length = 0
  for at = 1, #bytes do
    length += 8 - bit32.countrz(string.byte(bytes, at) + 256)
  end
  return length
end

-- Returns whether a range, or one of a list, has the address.
function ip_range.contains(ranges: any, address: string): boolean
  local bytes = parse(address) or ""
  for _, range in list(ranges) do
    local first, last = bounds(range)
    if #bytes == #first and first <= bytes and bytes <= last then
      return true
    end
  end
  return false
end

-- Returns a function that yields the addresses of one family in turn, and then nil.
function ip_range.each(ranges: any, family: string): () -> string?
  local remaining = table.clone(list(ranges))
  -- It is empty between two ranges.
  local bytes, last = "", ""

  return function(): string?
    while bytes == "" or bytes > last or (#bytes == 4) ~= (family == "IPv4") do
      local range = table.remove(remaining, 1)
      if not range then
        return nil
      end
      bytes, last = bounds(range)
    end

    local address = bytes
    bytes = successor(address) or ""
    return format(address)
  end
end

return ip_range
