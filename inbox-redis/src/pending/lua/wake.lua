-- Follows `common.lua` in the scripts that can make a message due for another process.
local channel = key('due')

-- Asking first keeps refusals out of the server's log. Raises an error if the server does not have the command.
local function may(...) return not redis.acl_check_cmd or redis.acl_check_cmd(...) end

-- Tells the group's consumers if this script has made a message due at this time. Never fails, because they poll anyway.
local function wake_listeners(at)
  pcall(function()
    if earliest_due <= at and may('PUBLISH', channel, '') then redis.call('PUBLISH', channel, '') end
  end)
end

