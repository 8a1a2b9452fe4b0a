-- Enough XML for the APIs of AWS.

local ENTITIES = { ["&"] = "&amp;", ["<"] = "&lt;", [">"] = "&gt;", ['"'] = "&quot;", ["'"] = "&apos;" }

local xml = {}

function xml.escape(text)
  return (tostring(text):gsub("[&<>\"']", ENTITIES))
end

-- Returns the content of the first element of this name, or nil.
function xml.find(text, name)
  return text and text:match(`<{name}>(.-)</{name}>`)
end

return xml
