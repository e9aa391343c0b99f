-- Arguments: whether a commit depends on the answer; pairs of id and the record's key in schema version 1, which is
-- empty if that cannot exist. Returns the current time, and for each pair the record and whether somebody has a lease.
if ARGV[4] == '1' then require_permissions() end -- The commit's other commands would run without its script.
return {time, map_pairs(5, function(id, old_key)
  local record = call('GET', key(id)) or old_key ~= '' and call('GET', old_key)
  local token = not record and get(id, 'token')
  return {record, token and leased(id, token) and available_at(id) > now and 1 or 0}
end)}
