-- Arguments: age, the most records to delete or `count`, ids.
-- Deletes the older records with their answers, the messages discarded before then, and the leases that ended before
-- then. Returns the number of records. A full server allows this, because the first write is a deletion.
local cutoff, limit, records = now - ARGV[4], tonumber(ARGV[5]), 0
for i = 6, #ARGV do
  if records == limit then break end
  local id = ARGV[i]
  local state = get(id, 'state')
  if not state or (state == 'discarded' or state == 'leased') and available_at(id) < cutoff then
    if limit and state then move(id) end
    if (record_time(id) or cutoff) < cutoff then
      if limit then call('DEL', key(id), key('answer:' .. id)) end
      records = records + 1
    end
  end
end
return records
