-- Arguments: states. Returns for each the number of messages, and when the oldest was parked.
remove_expired()
-- Schema version 3 leaves an entry here if it cancels a message in a named lane.
range('created-waiting', 0, '+inf', 1)
local counts = {}
for i = 4, #ARGV do
  local created = key('created-' .. ARGV[i])
  local oldest = call('ZRANGE', created, 0, 0, 'WITHSCORES')[2]
  counts[i - 3] = {call('ZCARD', created), oldest and string.format('%.0f', oldest) or false}
end
return counts
