-- Arguments: pairs of id and the time of its record. Makes each record last for the retention, with its answer and its
-- discarded message. `GT` leaves keys alone that last longer, or that do not expire. It may stop halfway, so it needs
-- only its own permissions.
map_pairs(4, function(id, time)
  local left = math.ceil(retention - (now - time) / 1000)
  if left <= 0 then return end
  for _, name in ipairs({key(id), key('answer:' .. id), hash(id)}) do redis.call('PEXPIRE', name, left, 'GT') end
end)
