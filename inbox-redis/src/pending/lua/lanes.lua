-- Arguments: the upper bound, as `ZRANGE BYLEX` takes it, and the limit. Returns names in descending order.
-- A name may have no lane, if version 0.1 canceled the lane's last message.
while true do
  local lanes, removed = call('ZRANGE', key('lanes'), ARGV[4], '-', 'BYLEX', 'REV', 'LIMIT', 0, ARGV[5]), 0
  for _, lane in ipairs(lanes) do
    if call('EXISTS', key(index('waiting', lane))) == 0 then removed = removed + call('ZREM', key('lanes'), lane) end
  end
  if removed == 0 then return lanes end
end
