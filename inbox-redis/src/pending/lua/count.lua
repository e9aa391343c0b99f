-- Arguments: states. Returns for each the number of messages, and when the oldest was parked.
remove_expired()
-- The oldest entry may have no message, if version 0.1 canceled one in a named lane.
range('created-waiting', 0, '+inf', 1)
local counts = {}
for i = 4, #ARGV do
  local created = key('created-' .. ARGV[i])
  local oldest = call('ZRANGE', created, 0, 0, 'WITHSCORES')[2]
  counts[i - 3] = {call('ZCARD', created), oldest and string.format('%.0f', oldest) or false}
end
return counts
