-- Arguments: pairs of id and the new value of the record, which is empty if there is no record to change.
map_pairs(4, function(id, record)
  move(id)
  if record ~= '' then set_record(id, record) end
end)
return redis.status_reply('OK')
