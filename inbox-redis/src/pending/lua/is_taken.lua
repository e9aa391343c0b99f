-- Arguments: pairs of id and token. Returns for each whether another consumer has leased the message.
require_permissions() -- For the commit, whose other commands would run without its script.
return map_pairs(4, function(id, own_token)
  local token = get(id, 'token')
  return leased(id, token) and token ~= own_token and available_at(id) > now and 1 or 0
end)
