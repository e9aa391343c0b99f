-- Arguments: id, token, error, and the delay, or `dead` or `blocking` for a dead letter.
local state, delay = leased(id, ARGV[5]), tonumber(ARGV[7])
-- The holder of the lease may still decide how the dead letter that `undo_settle.lua` has made treats its ordering key.
local function is_unfinished()
  return get(id, 'state') == 'dead' and get(id, 'token') == ARGV[5] and get(id, 'unfinished') == ARGV[5]
end
if not state and (delay or not is_unfinished()) then return 0 end
call('HSET', hash(id), 'error', ARGV[6], 'token', next_token(id))
if delay then
  move(id, state == 'leased' and 'leased' or 'waiting', now + delay)
else
  move(id, ARGV[7])
end
return 1
