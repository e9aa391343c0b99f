-- Keys: records. Argument: the scratch key. Marks the records and returns 1 if the error counts have changed.
local before = redis.pcall('GET', ARGV[1])
if type(before) ~= 'string' or before == '' then return end
local has_failed = before ~= '#' .. redis.call('INFO', 'errorstats')
redis.pcall('DEL', ARGV[1])
if not has_failed then return end
for _, key in ipairs(KEYS) do
  local value = redis.call('GET', key)
  if value then redis.call('SET', key, value .. ' unfinished', 'KEEPTTL') end
end
return 1
