-- Arguments: id, the record's value, and whether commands of the message's handler may have run.
-- Marks the record as unfinished if so, and otherwise deletes it. Also deletes its answer. Does nothing if the message
-- is pending or the record has another value. It can be repeated after any write, so it needs only its own permissions.
local value = call('GET', key(id))
if get(id, 'state') or (value ~= ARGV[5] and value ~= ARGV[5] .. ' unfinished') then return end
redis.call('DEL', key('answer:' .. id))
if ARGV[6] == '1' then
  redis.call('SET', key(id), ARGV[5] .. ' unfinished', 'KEEPTTL')
else
  redis.call('DEL', key(id))
end
