-- Keys: records. Removes the marks of `mark_on_error.lua`.
for _, key in ipairs(KEYS) do
  local value = (redis.call('GET', key) or ''):match('^(.*) unfinished$')
  if value then redis.call('SET', key, value, 'KEEPTTL') end
end
