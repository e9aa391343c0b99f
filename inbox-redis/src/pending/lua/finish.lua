-- Arguments: pairs of id and token. Deletes the messages whose lease is valid. A full server allows that.
map_pairs(4, function(id, token)
  if leased(id, token) then move(id) end
end)
