-- Arguments: pairs of id and token. Returns the current time, and for each pair the record and, if this is the token of
-- its lease, the message.
return {now, map_pairs(4, function(id, token)
  return {call('GET', key(id)), leased(id, token) and read(id) or {}}
end)}
