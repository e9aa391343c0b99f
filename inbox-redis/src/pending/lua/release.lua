-- Arguments: delay, whether to replace the error, the error, pairs of id and token.
-- Returns for each whether the lease was valid.
local delay, has_reason, reason = ARGV[4], ARGV[5] == '1', ARGV[6]
return map_pairs(7, function(id, token)
  local state = leased(id, token)
  if not state then return 0 end
  call('HINCRBY', hash(id), 'attempts', -1)
  call('HSET', hash(id), 'token', next_token(id))
  if has_reason then call('HSET', hash(id), 'error', reason) end
  move(id, state == 'leased' and 'leased' or 'waiting', now + delay)
  return 1
end)
