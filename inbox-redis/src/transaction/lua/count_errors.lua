-- Argument: a scratch key. Saves the server's error counts there, if the user may read them.
if redis.acl_check_cmd and not redis.acl_check_cmd('INFO', 'errorstats') then return end
local counts = redis.pcall('INFO', 'errorstats')
if type(counts) == 'string' then redis.pcall('SET', ARGV[1], '#' .. counts, 'PX', 60000) end
