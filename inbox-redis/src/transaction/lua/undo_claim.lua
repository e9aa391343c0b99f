-- Arguments: id, the record's value.
-- Deletes the record and its answer, unless the message is pending or the record has another value.
-- This needs only its own permissions, because it writes once.
if not get(id, 'state') and call('GET', key(id)) == ARGV[5] then redis.call('DEL', key(id), key('answer:' .. id)) end
