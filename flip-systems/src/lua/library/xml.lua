-- Enough XML for the APIs of AWS.

local ENTITIES: { [string]: string } =
  { ["&"] = "&amp;", ["<"] = "&lt;", [">"] = "&gt;", ['"'] = "&quot;", ["'"] = "&apos;" }

local xml = {}

function xml.escape(text: any): string
  return (string.gsub(tostring(text), "[&<>\"']", ENTITIES))
end

-- Returns the content of the first element of this name, or nil.
function xml.find(text: string?, name: string): string?
  return if text then string.match(text, `<{name}>(.-)</{name}>`) else nil
end

return xml
