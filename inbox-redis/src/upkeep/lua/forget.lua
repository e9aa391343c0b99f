-- Arguments: id, and the record's key in schema version 1 if that may exist.
-- Deletes the record and its answer, unless the message is pending. Also deletes a discarded message.
local state = get(id, 'state')
if state == 'discarded' then move(id) elseif state then return 0 end
call('DEL', key('answer:' .. id))
return math.min(call('DEL', key(id), unpack(ARGV, 5)), 1)
