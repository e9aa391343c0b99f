-- Argument: id.
local state = get(id, 'state')
if state ~= 'waiting' and state ~= 'dead' and state ~= 'discarded' then return 0 end
call('PERSIST', hash(id))
call('PERSIST', key(id))
call('HSET', hash(id), 'attempts', 0)
move(id, 'waiting', now)
return 1
