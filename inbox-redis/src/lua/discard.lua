-- Argument: id.
local state = get(id, 'state')
if state ~= 'waiting' and state ~= 'dead' then return 0 end
remove_expired()
move(id, 'discarded', now)
call('PEXPIRE', hash(id), retention)
call('PEXPIRE', key(id), retention)
return 1
