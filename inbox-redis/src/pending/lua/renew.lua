-- Arguments: lease, pairs of id and token. Returns for each whether the lease was valid.
return map_pairs(5, function(id, token)
  local state = leased(id, token)
  if not state then return 0 end
  move(id, state, now + ARGV[4])
  return 1
end)
