-- Arguments: id, token, error, and the delay, or `dead` or `blocking` for a dead letter.
local state, delay = leased(id, ARGV[5]), tonumber(ARGV[7])
if not state then return 0 end
call('HSET', hash(id), 'error', ARGV[6], 'token', next_token(id))
if delay then
  move(id, state == 'leased' and 'leased' or 'waiting', now + delay)
else
  move(id, ARGV[7])
end
return 1
