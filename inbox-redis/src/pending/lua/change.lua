-- Arguments: the new state, and for each message its id, the state and token to compare, its own new state, which may be
-- `blocking`, its due time and its new notes. An empty token matches any, and empty notes keep the stored ones.
local new_state, changed = ARGV[4], {}

local function change(id, state, token, to, due, notes)
  if state_of(get(id, 'state')) ~= state or token ~= '' and get(id, 'token') ~= token then return 0 end
  if new_state == 'waiting' then call('HSET', hash(id), 'attempts', 0) end
  if notes ~= '' then call('HSET', hash(id), 'notes', notes) end
  move(id, to, to == 'waiting' and retry_time(id, due) or now)
  for _, name in ipairs({hash(id), key(id)}) do
    if new_state == 'discarded' and retention then call('PEXPIRE', name, retention) else call('PERSIST', name) end
  end
  return 1
end

if new_state == 'discarded' then remove_expired() end
for i = 5, #ARGV, 6 do changed[#changed + 1] = change(unpack(ARGV, i, i + 5)) end
wake_listeners(now)
return changed
