-- Arguments: id, the record's value after the settle, the note on possible effects, the message as described for `park`,
-- and the commit's error, which is empty if no command of a handler took effect.
-- Makes the message pending again, unless it has changed since: this script can run late, and more than once.
if get(id, 'state') or (call('GET', key(id)) or '') ~= ARGV[5] then return end
local failure = ARGV[park(7, now)]
if failure == '' then return end
-- Another attempt would repeat the commands that have run, so nobody may take the message.
call('HSET', hash(id), 'error', failure, 'notes', (get(id, 'notes') or '') .. ARGV[6], 'unfinished', get(id, 'token'))
move(id, 'blocking')
