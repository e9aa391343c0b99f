-- Arguments: limit, limit per ordering key, lease. Returns the messages with the state that they had.
local limit, per_key, duration = tonumber(ARGV[4]), tonumber(ARGV[5]), ARGV[6]
local taken = {}

-- Also if nothing is due, so that a consumer reports a missing permission before a message needs it.
require_permissions()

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

-- Returns whether nobody has another message with the same ordering key. Revokes their leases if they have expired.
local rivals
local function free_key_of(id)
  local ordering_key = get(id, 'ordering_key')
  if not ordering_key then return true end
  rivals = rivals or find_rivals()
  for _, rival in ipairs(rivals[ordering_key] or {}) do
    if available_at(rival) > now then return false end
    call('HSET', hash(rival), 'token', 0)
  end
  return true
end

-- Returns at most `count` due messages whose key is free. Reads `extra` more, to get past the others.
local function first_due(state, count, extra)
  local ids, found = {}, range(state, 0, now, count + extra)
  for _, id in ipairs(found) do
    if #ids < count and free_key_of(id) then ids[#ids + 1] = id end
  end
  if #ids < count and #found == count + extra then return first_due(state, count, 2 * #found) end
  return ids
end

-- A message whose lease has expired may have crashed its process, so it runs alone.
local expired = first_due('running', math.min(limit, 1), 0)[1]
if expired then
  take(expired, 'running')
  return taken
end

-- Followers only get the room that other keys leave, because different keys can run at the same time.
local due = first_due('waiting', limit, 0)
for position, id in ipairs(due) do
  take(id, 'waiting')
  local room = math.min(per_key - 1, limit - #taken - (#due - position))
  local ordering_key = room > 0 and get(id, 'ordering_key')
  if ordering_key then take_followers(ordering_key, room) end
end
return taken
