-- Encodings that APIs ask for.

local codec = (flip :: any).codec

local encode = {}

function encode.base64(text: string): string
  return codec.base64(text)
end

-- Accepts both alphabets of RFC 4648, line breaks, and missing padding.
function encode.from_base64(text: string): string
  local compact = string.gsub(text, "%s", "")
  local standard = string.gsub(compact, "[-_]", { ["-"] = "+", ["_"] = "/" })
  return codec.from_base64(standard) or error("the text is not Base64", 0)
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
