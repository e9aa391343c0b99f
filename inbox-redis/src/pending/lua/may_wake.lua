-- Returns whether the user may send and receive wake-ups.
local has_commands, is_allowed = pcall(function() return may('PUBLISH', channel, '') and may('SUBSCRIBE', channel) end)
return has_commands and is_allowed and 1 or 0
