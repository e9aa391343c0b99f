-- Arguments: the new state, and for each message its id, and the state and token to compare. An empty token matches any.
local new_state, changed = ARGV[4], {}

local function change(id, state, token)
  if state_of(get(id, 'state')) ~= state or token ~= '' and get(id, 'token') ~= token then return 0 end
  if new_state == 'waiting' then call('HSET', hash(id), 'attempts', 0) end
  move(id, new_state, now)
  for _, name in ipairs({hash(id), key(id)}) do
    if new_state == 'discarded' and retention then call('PEXPIRE', name, retention) else call('PERSIST', name) end
  end
  return 1
end

if new_state == 'discarded' then remove_expired() end
for i = 5, #ARGV, 3 do changed[#changed + 1] = change(unpack(ARGV, i, i + 2)) end
wake_listeners(now)
return changed
