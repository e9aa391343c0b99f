-- Arguments: id, the record's value after the settle, the message as described for `park`.
-- Makes the message pending again, unless it has changed since: this script can run late, and more than once.
if not get(id, 'state') and (call('GET', key(id)) or '') == ARGV[5] then park(6, now) end
