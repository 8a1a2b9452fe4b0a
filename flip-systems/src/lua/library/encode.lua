-- Encodings that APIs ask for.

local DIGITS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"

local encode = {}

-- Encodes up to three bytes.
local function base64_group(group: string): string
  local bits = string.unpack(">I3", group .. "\0\0")
  local digits = ""
  for shift = 18, 18 - 6 * #group, -6 do
    local at = bit32.extract(bits, shift, 6) + 1
    digits ..= string.sub(DIGITS, at, at)
  end
  return digits .. string.rep("=", 3 - #group)
end

function encode.base64(text: string): string
  return (string.gsub(text, "..?.?", base64_group))
end

-- Decodes two to four digits.
local function from_base64_group(group: string): string
  local bits = 0
  for at = 1, #group do
    local position = string.find(DIGITS, string.sub(group, at, at), 1, true) :: number
    bits += bit32.lshift(position - 1, 24 - 6 * at)
  end
  return string.sub(string.pack(">I3", bits), 1, #group - 1)
end

-- Accepts both alphabets of RFC 4648, line breaks, and missing padding.
function encode.from_base64(text: string): string
  local compact = string.gsub(text, "%s", "")
  local standard = string.gsub(compact, "[-_]", { ["-"] = "+", ["_"] = "/" })
  local digits = string.match(standard, "^([%w+/]*)=?=?$")
  if not digits or #digits % 4 == 1 then
    error("the text is not Base64", 0)
  end
  return (string.gsub(digits :: string, "...?.?", from_base64_group))
end

-- Escapes all but the unreserved characters of RFC 3986.
function encode.url(text: any): string
  return (string.gsub(tostring(text), "[^%w%-_.~]", function(char: string): string
    return string.format("%%%02X", string.byte(char))
  end))
end

-- Returns a query, or the body of a form, sorted by name.
function encode.form(fields: Settings): string
  local names: { string } = {}
  for name in fields do
    table.insert(names, name)
  end
  table.sort(names)

  for at, name in names do
    names[at] = `{encode.url(name)}={encode.url(fields[name])}`
  end
  return table.concat(names, "&")
end

return encode
