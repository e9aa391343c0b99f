-- Arguments: error, earliest due time, how many messages to pass over, how many to look at, limit.
-- Returns how many it has looked at, the due time of the last of them, how many with that time it has left, and the due times of
-- those that it has changed.
local reason, from, left = ARGV[4], math.max(ARGV[5], now + 1), tonumber(ARGV[6])
local limit, times = tonumber(ARGV[8]), {}
if from > tonumber(ARGV[5]) then left = 0 end

local found = call('ZRANGEBYSCORE', key('waiting'), from, '+inf', 'WITHSCORES', 'LIMIT', left, ARGV[7])
for i = 1, #found, 2 do
  local id, due = found[i], tonumber(found[i + 1])
  if due > from then from, left = due, 0 end
  -- The length comes first, so that long errors are not read.
  if #times < limit and call('HSTRLEN', hash(id), 'error') == #reason and get(id, 'error') == reason then
    move(id, 'waiting', now)
    times[#times + 1] = due
  else
    left = left + 1
  end
end
return {#found / 2, from, left, times}
