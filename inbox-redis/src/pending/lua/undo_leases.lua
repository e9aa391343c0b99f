-- Arguments: the key of the probe; for each lease its id and token, the earlier state, and when the message was
-- available, which is empty for now. This script can run late, and more than once.
-- It always writes, so that `WAIT` also covers an earlier run. After a deletion, even a full server allows that.
call('DEL', ARGV[4])
call('SET', ARGV[4], '', 'PX', 1)
for i = 5, #ARGV, 4 do
  local id, token, state, at = unpack(ARGV, i, i + 3)
  if leased(id, token) then
    -- `acquire` has counted an attempt, whereas a dequeue counts none.
    if state == 'leased' then call('HINCRBY', hash(id), 'attempts', -1) end
    call('HSET', hash(id), 'token', next_token(id))
    move(id, state, tonumber(at) or now)
  end
end
