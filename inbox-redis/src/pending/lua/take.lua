-- Arguments: limit, limit per ordering key, lease, limit of bytes, whether a message whose lease has expired runs alone.
-- Returns the messages with the state that they had.
local limit, per_key, duration, bytes = tonumber(ARGV[4]), tonumber(ARGV[5]), ARGV[6], tonumber(ARGV[7])
local isolates = ARGV[8] == '1'
-- A last argument asks for the field `was_available_at`, with which the take can be undone.
local is_undoable = ARGV[9] == '1'
local taken = {}

-- Also if nothing is due, so that a consumer reports a missing permission before a message needs it.
require_permissions()

-- Returns how many more messages may be taken.
local function room() return bytes > 0 and limit - #taken or 0 end

local function take(id, old_state)
  local was_available_at = is_undoable and string.format('%.0f', available_at(id))
  lease(id, 'running', duration)
  local fields = read(id)
  bytes = bytes - #fields[#fields]
  fields[#fields + 1], fields[#fields + 2] = 'state', old_state
  if is_undoable then fields[#fields + 1], fields[#fields + 2] = 'was_available_at', was_available_at end
  taken[#taken + 1] = fields
end

-- Takes the due messages that directly follow the first one of an ordering key.
local function take_followers(ordering_key, count)
  local queue = range(order(ordering_key), 0, '+inf', count + 1)
  for i = 2, #queue do
    local state = get(queue[i], 'state')
    local may_follow = state == 'waiting' or state == 'running' and not isolates
    if room() == 0 or not may_follow or available_at(queue[i]) > now then return end
    take(queue[i], state)
  end
end

-- Returns the leased messages that are not the first of their ordering key, by key. A retry can put another message
-- in front of them.
local function find_rivals()
  local rivals = {}
  for _, id in ipairs(call('ZRANGEBYSCORE', key('running'), '-inf', '(0')) do
    local ordering_key, token = unpack(call('HMGET', hash(id), 'ordering_key', 'token'))
    if ordering_key and token ~= '0' then
      rivals[ordering_key] = rivals[ordering_key] or {}
      table.insert(rivals[ordering_key], id)
    end
  end
  return rivals
end

local rivals
local function rivals_of(ordering_key)
  if not ordering_key then return {} end
  rivals = rivals or find_rivals()
  return rivals[ordering_key] or {}
end

local function is_free(ordering_key)
  for _, rival in ipairs(rivals_of(ordering_key)) do
    if available_at(rival) > now then return false end
  end
  return true
end

-- Returns at most `count` due messages whose key is free. Reads `extra` more, to get past the others.
local function due_heads(state, count, extra)
  if count == 0 then return {} end
  local heads, found = {}, range(state, 0, now, count + extra)
  for _, id in ipairs(found) do
    local ordering_key = get(id, 'ordering_key')
    if is_free(ordering_key) then heads[#heads + 1] = {id = id, state = state, ordering_key = ordering_key} end
    if #heads == count then return heads end
  end
  return #found == count + extra and due_heads(state, count, 2 * #found) or heads
end

local heads = due_heads('running', isolates and math.min(limit, 1) or limit, 0)
if isolates and heads[1] then limit = 1 end
for _, head in ipairs(due_heads('waiting', limit - #heads, 0)) do heads[#heads + 1] = head end

for _, head in ipairs(heads) do
  if room() == 0 then break end
  for _, rival in ipairs(rivals_of(head.ordering_key)) do call('HSET', hash(rival), 'token', 0) end
  take(head.id, head.state)
end
-- Followers only get the room that is left, because different keys can run at the same time.
for _, head in ipairs(heads) do
  local count = math.min(per_key - 1, room())
  if head.ordering_key and count > 0 then take_followers(head.ordering_key, count) end
end
return taken
