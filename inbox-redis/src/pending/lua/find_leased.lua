-- Arguments: pairs of id and token. Returns the current time, and for each pair the record and, if this is the token of
-- its lease, the message.
require_permissions() -- For the commit, whose other commands would run without its script.
return {now, map_pairs(4, function(id, token)
  return {call('GET', key(id)), leased(id, token) and read(id) or {}}
end)}
