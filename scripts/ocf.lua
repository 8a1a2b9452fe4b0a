-- Another name of the handler of `services` (docs/services.md), which stored configs have.
local script: Script = require("@flip/services_up")
return script
