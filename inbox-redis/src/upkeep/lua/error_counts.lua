-- Returns why a commit cannot read the server's error counts, or nothing if it can.
local can_tell, is_allowed = pcall(function() return redis.acl_check_cmd('INFO', 'errorstats') end)
if can_tell and not is_allowed then return 'denied' end
local counts = redis.pcall('INFO', 'errorstats')
if type(counts) ~= 'string' or not counts:find('# Errorstats', 1, true) then return 'unsupported' end
if counts:find('ERRORSTATS_DISABLED', 1, true) then return 'disabled' end
