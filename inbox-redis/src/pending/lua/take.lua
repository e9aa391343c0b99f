-- Arguments: limit, limit per ordering key, lease, limit of bytes, whether to add the field `was_available_at`, with
-- which the take can be undone, and pairs of lane and quota.
-- Returns the messages with the state that they had, and whether a named lane has waiting messages.
local limit, per_key, duration, bytes = tonumber(ARGV[4]), tonumber(ARGV[5]), ARGV[6], tonumber(ARGV[7])
local is_undoable = ARGV[8] == '1'
local taken = {}

-- Also if nothing is due, so that a consumer reports a missing permission before a message needs it.
require_permissions()

-- Returns how many more messages may be taken, for a total of at most `total`.
local function room(total) return bytes > 0 and total - #taken or 0 end

local function take(id, old_state)
  local was_available_at = is_undoable and string.format('%.0f', (available_at(id)))
  lease(id, 'running', duration)
  local fields = read(id)
  bytes = bytes - #fields[#fields]
  fields[#fields + 1], fields[#fields + 2] = 'state', old_state
  if is_undoable then fields[#fields + 1], fields[#fields + 2] = 'was_available_at', was_available_at end
  taken[#taken + 1] = fields
end

-- Takes the due messages that directly follow the first one of an ordering key, and are in its state and lane.
local function take_followers(head, head_state, total)
  local queue = range(order(head.ordering_key), 0, '+inf', math.min(per_key, room(total) + 1))
  for i = 2, #queue do
    local at, name, lane = available_at(queue[i])
    local state = state_of(name)
    if room(total) == 0 or state ~= head_state or lane ~= head.lane or at > now then return end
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

-- Returns at most `count` due messages of a sorted set whose key is free. Reads `extra` more, to get past the others.
local function due_heads(name, count, extra)
  -- Release 0.2.0 leaves an entry `lockout` with the time 0 in `running`, which is no message.
  local heads, found = {}, range(name, '(0', now, count + extra)
  for _, id in ipairs(found) do
    local ordering_key, lane = unpack(call('HMGET', hash(id), 'ordering_key', 'lane'))
    if is_free(ordering_key) then heads[#heads + 1] = {id = id, ordering_key = ordering_key, lane = lane or ''} end
    if #heads == count then return heads end
  end
  return #found == count + extra and due_heads(name, count, 2 * #found) or heads
end

local function take_from(state, lane, quota)
  local total = math.min(limit, #taken + quota)
  if room(total) == 0 then return end
  local heads = due_heads(index(state, lane), room(total), 0)
  for _, head in ipairs(heads) do
    if room(total) == 0 then return end
    for _, rival in ipairs(rivals_of(head.ordering_key)) do call('HSET', hash(rival), 'token', 0) end
    take(head.id, state)
  end
  -- Followers only get the room that is left, because different keys can run at the same time.
  for _, head in ipairs(heads) do
    if head.ordering_key and per_key > 1 and room(total) > 0 then take_followers(head, state, total) end
  end
end

take_from('running', nil, limit)
for i = 9, #ARGV, 2 do take_from('waiting', ARGV[i], ARGV[i + 1]) end
return {taken, call('EXISTS', key('lanes'))}
