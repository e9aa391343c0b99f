-- Arguments: id, token, error, delay. Without a delay, the message becomes a dead letter.
local state = leased(id, ARGV[5])
if not state then return 0 end
call('HSET', hash(id), 'error', ARGV[6], 'token', next_token(id))
if ARGV[7] then
  move(id, state == 'leased' and 'leased' or 'waiting', now + ARGV[7])
else
  move(id, 'dead')
end
return 1
