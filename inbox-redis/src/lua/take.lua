-- Arguments: limit, limit per ordering key, lease. Returns the messages with the state that they had.
local limit, per_key, duration = tonumber(ARGV[4]), tonumber(ARGV[5]), ARGV[6]
local taken = {}

local function take(id, old_state)
  lease(id, 'running', duration)
  local fields = read(id)
  fields[#fields + 1], fields[#fields + 2] = 'state', old_state
  taken[#taken + 1] = fields
end

-- Takes the due messages that directly follow the first one of an ordering key.
local function take_followers(ordering_key, count)
  local queue = range(order(ordering_key), 0, '+inf', count + 1)
  for i = 2, #queue do
    if get(queue[i], 'state') ~= 'waiting' or available_at(queue[i]) > now then return end
    take(queue[i], 'waiting')
  end
end

-- A message whose lease has expired may have crashed its process, so it runs alone.
local expired = range('running', 0, now, math.min(limit, 1))[1]
if expired then
  take(expired, 'running')
  return taken
end

-- Followers only get the room that other keys leave, because different keys can run at the same time.
local due = range('waiting', 0, now, limit)
for position, id in ipairs(due) do
  take(id, 'waiting')
  local room = math.min(per_key - 1, limit - #taken - (#due - position))
  local ordering_key = room > 0 and get(id, 'ordering_key')
  if ordering_key then take_followers(ordering_key, room) end
end
return taken
