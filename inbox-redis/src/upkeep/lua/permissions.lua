-- Arguments: the keys of the schema, of the probe and of the note on extended records.
-- Fails if the user lacks a permission for a key. Unlike other scripts, it also asks whether each one may be read.
require_permissions()
need('HSET', ARGV[4], 0, 0) need('HMGET', ARGV[4], 0) need('SET', ARGV[5], 0) need('SET', ARGV[6], 0)
local any = '00000000-0000-4000-8000-000000000000'
need('GET', ARGV[6]) need('SET', key('answer:' .. any), 0) need('GET', key('answer:' .. any))
need('SMEMBERS', prefix .. ':groups') need('ZCARD', key(order('k')))
need('ZCARD', key('lanes')) need('ZCARD', key(index('waiting', 'l')))
for _, state in ipairs({'waiting', 'running', 'leased', 'dead', 'discarded'}) do
  need('ZCARD', key(state)) need('ZCARD', key('created-' .. state))
end
-- Some servers refuse each key that the call has not declared, whatever the user may do.
call('EXISTS', key('created'))
