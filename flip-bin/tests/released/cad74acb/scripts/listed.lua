return { items = function() return { "192.0.2.60/32" } end }
