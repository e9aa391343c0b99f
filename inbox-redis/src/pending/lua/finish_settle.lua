-- Arguments: for each message its id, its token and the new value of its record, as for `settle.lua`.
-- Deletes the dead letters that `settle.lua` has made of a commit in which no command has failed after all.
for i = 4, #ARGV, 3 do
  local id, token, record = unpack(ARGV, i, i + 2)
  if is_unfinished(id, token) then
    local answer = (get(id, 'answer') or ''):match('^=(.*)')
    move(id)
    if record ~= '' then set_record(id, record) end
    if answer then call('SET', key('answer:' .. id), answer, unpack(retention and {'PX', retention} or {})) end
  end
end
