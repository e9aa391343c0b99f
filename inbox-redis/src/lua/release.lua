-- Arguments: pairs of id and token. Returns for each whether the lease was valid.
return map_pairs(4, function(id, token)
  local state = leased(id, token)
  if not state then return 0 end
  call('HINCRBY', hash(id), 'attempts', -1)
  call('HSET', hash(id), 'token', next_token(id))
  move(id, state == 'leased' and 'leased' or 'waiting', now)
  return 1
end)
