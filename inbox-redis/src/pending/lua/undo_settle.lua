-- Arguments: id, token, the record's value after the settle, the note on possible effects, the message as described
-- for `park`, and the commit's error, which is empty if no command of a handler took effect.
-- Makes the message pending again, unless it has changed since: this script can run late, and more than once.
local is_deleted = not get(id, 'state') and (call('GET', key(id)) or '') == ARGV[6]
if not (is_deleted or is_unfinished(id, ARGV[5])) then return end
local failure = ARGV[park(8, now)]
if failure ~= '' then make_unfinished(id, failure, ARGV[7]) end
