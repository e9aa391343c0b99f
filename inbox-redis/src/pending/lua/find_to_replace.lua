-- Argument: id. Returns the current time, and the message if there is one.
require_permissions() -- For the commit, whose other commands would run without its script.
return {now, get(id, 'state') and read(id) or {}}
