-- Arguments: id, the record's value.
-- Deletes the record and its answer, unless the message is pending or the record has another value.
if not get(id, 'state') and call('GET', key(id)) == ARGV[5] then call('DEL', key(id), key('answer:' .. id)) end
