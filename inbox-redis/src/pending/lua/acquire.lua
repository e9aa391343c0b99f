-- Arguments: id, lease, and the record's key in schema version 1 if that may exist.
-- Returns the record, or the time until the message is available, or the token and the attempt.
-- Also deletes leases that ended long ago, because their messages may never be redelivered.
local record = call('GET', key(id)) or ARGV[6] and call('GET', ARGV[6])
local state = get(id, 'state')
if record then return {record, 0, 0, 0} end
if state and (state ~= 'leased' or available_at(id) > now) then
  return {false, math.max(available_at(id) - now, 0), 0, 0}
end
if retention then
  for _, old in ipairs(range('leased', 0, now - retention * 1000, 10)) do move(old) end
end
call('HINCRBY', hash(id), 'attempts', 1)
lease(id, 'leased', ARGV[5])
return {false, 0, get(id, 'token'), get(id, 'attempts')}
