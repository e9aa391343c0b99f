-- Keys: records, then answers. Arguments: the scratch key, then the previous value of each answer.
-- If the error counts have changed, marks the records, restores the answers and returns 1. Never fails.
local before = redis.pcall('GET', ARGV[1])
if type(before) ~= 'string' or before == '' then return end
local counts = redis.pcall('INFO', 'errorstats')
-- `settle.lua` must not find these counts in a later commit, even if the user may not run `DEL`.
if redis.pcall('DEL', ARGV[1]) ~= 1 then redis.pcall('SET', ARGV[1], '', 'PX', 1) end
if type(counts) ~= 'string' or before == own_errors(counts) then return end
local records = #KEYS - #ARGV + 1
for i = 1, records do
  local value = redis.pcall('GET', KEYS[i])
  if type(value) == 'string' then redis.pcall('SET', KEYS[i], value .. ' unfinished', 'KEEPTTL') end
end
for i = 2, #ARGV do redis.pcall('SET', KEYS[records + i - 1], ARGV[i], 'XX', 'KEEPTTL') end
return 1
