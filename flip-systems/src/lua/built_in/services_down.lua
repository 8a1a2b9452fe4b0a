-- A system that names no handlers has `NAME_up` and `NAME_down`. For `services`, both are one script.

local script: Script = require("@flip/services_up")
return script
