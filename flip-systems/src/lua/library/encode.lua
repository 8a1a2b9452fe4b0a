-- Encodings that APIs ask for.

local DIGITS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"

local encode = {}

function encode.base64(text)
  local groups = text:gsub("..?.?", function(group)
    local bits, digits = string.unpack(">I3", group .. "\0\0"), ""
    for shift = 18, 18 - 6 * #group, -6 do
      local at = bit32.extract(bits, shift, 6) + 1
      digits ..= DIGITS:sub(at, at)
    end
    return digits .. ("="):rep(3 - #group)
  end)
  return groups
end

-- Escapes all but the unreserved characters of RFC 3986.
function encode.url(text)
  return (tostring(text):gsub("[^%w%-_.~]", function(char) return ("%%%02X"):format(char:byte()) end))
end

-- Returns a query, or the body of a form, sorted by name.
function encode.form(fields)
  local names = {}
  for name in fields do table.insert(names, name) end
  table.sort(names)
  for at, name in names do names[at] = `{encode.url(name)}={encode.url(fields[name])}` end
  return table.concat(names, "&")
end

return encode
