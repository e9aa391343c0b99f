-- Argument: a scratch key. Saves the server's error counts there, if the user may read them.
-- Never fails. `acl_check_cmd` raises an error if the server does not have the command.
pcall(function()
  if redis.acl_check_cmd and not redis.acl_check_cmd('INFO', 'errorstats') then return end
  redis.call('SET', ARGV[1], own_errors(redis.call('INFO', 'errorstats')), 'PX', 60000)
end)
