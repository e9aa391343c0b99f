-- Arguments: the shortest TTL, ids.
-- Makes the keys of each finished message last until one retention period after it was processed or discarded. `GT`
-- leaves keys alone that last longer, but also those that do not expire, which `NX` selects. It may stop halfway, so it
-- needs only its own permissions.
local function expire(since, names)
  local left = math.ceil(retention - (now - since) / 1000)
  for _, name in ipairs(names) do
    local is_first = redis.call('PEXPIRE', name, math.max(left, ARGV[4]), 'NX') == 1
    if not is_first and left > 0 then redis.call('PEXPIRE', name, left, 'GT') end
  end
end

for i = 5, #ARGV do
  local id = ARGV[i]
  local state = get(id, 'state')
  local since = not state and record_time(id)
  if since then expire(since, {key(id), key('answer:' .. id)}) end
  if state == 'discarded' then expire(available_at(id), {key(id), hash(id)}) end
end
