-- Keys: records, then answers. Arguments: the previous and the new value of each answer. Reverts `mark_on_error.lua`.
local records = #KEYS - #ARGV / 2
for i = 1, records do
  local value = (redis.call('GET', KEYS[i]) or ''):match('^(.*) unfinished$')
  if value then redis.call('SET', KEYS[i], value, 'KEEPTTL') end
end
for i = 1, #ARGV / 2 do
  local answer = KEYS[records + i]
  if redis.call('GET', answer) == ARGV[2 * i - 1] then redis.call('SET', answer, ARGV[2 * i], 'KEEPTTL') end
end
