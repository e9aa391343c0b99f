-- The beginning of each script. The first arguments are the key prefix, the group and the retention, which is
-- empty if the group's records do not expire.
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local prefix, group, retention, id = unpack(ARGV, 1, 4)
if retention == '' then retention = nil end

local function key(name) return prefix .. ':' .. name .. ':' .. group end
local function hash(id) return key('pending:' .. id) end
local function order(ordering_key) return 'order:' .. #ordering_key .. ':' .. ordering_key end

-- Returns the name of the sorted set that holds the time of a message in this state and lane. The message's `state`
-- field holds this name.
local function index(state, lane)
  return state == 'waiting' and lane and lane ~= '' and 'lane:' .. #lane .. ':' .. lane or state
end
local function lane_of(name) return name:match('^lane:%d+:(.*)') end
local function state_of(name) return name and lane_of(name) and 'waiting' or name end

-- Redis does not undo the first writes of a script if it refuses a later command. So `require_permissions` fails
-- unless the user may do all that scripts do. Some servers that imitate Redis cannot tell.
local is_permitted = not redis.acl_check_cmd
local function need(command, name, ...)
  if redis.acl_check_cmd and not redis.acl_check_cmd(command, name, ...) then
    error({err = 'NOPERM this user may not run ' .. command .. ' on the key ' .. name})
  end
end
local function require_permissions()
  if is_permitted then return end
  local any = '00000000-0000-4000-8000-000000000000'
  local record, answer, fields, all = key(any), key('answer:' .. any), hash(any), key('created')
  need('GET', record) need('SET', record, 0) need('EXISTS', record) need('PERSIST', record) need('PEXPIRE', record, 0)
  need('DEL', answer) need('SADD', prefix .. ':groups', 0) need('SREM', prefix .. ':groups', 0)
  need('HGET', fields, 0) need('HMGET', fields, 0) need('HSET', fields, 0, 0) need('HINCRBY', fields, 0, 0)
  need('ZADD', all, 0, 0) need('ZREM', all, 0) need('ZCARD', all) need('ZSCORE', all, 0)
  need('ZRANGE', all, 0, 0) need('ZRANGEBYSCORE', all, 0, 0) need('ZREM', key(order('k')), 0)
  need('ZREM', key('lanes'), 0) need('ZREM', key(index('waiting', 'l')), 0)
  for _, state in ipairs({'waiting', 'running', 'leased', 'dead', 'discarded'}) do
    need('ZREM', key(state), 0) need('ZREM', key('created-' .. state), 0)
  end
  is_permitted = true
end

local READS = {GET = 1, EXISTS = 1, PTTL = 1, HGET = 1, HMGET = 1, HSTRLEN = 1, ZCARD = 1, ZSCORE = 1, ZRANGE = 1,
               ZRANGEBYSCORE = 1}
local function call(command, ...)
  -- The server's own refusal would name neither the command nor the key.
  if not is_permitted then
    if READS[command] then need(command, ...) else require_permissions() end
  end
  return redis.call(command, ...)
end

local function get(id, field) return call('HGET', hash(id), field) end

-- Writes a record, with a full retention period unless its message is pending.
local function set_record(id, value)
  local state = retention and redis.call('HGET', hash(id), 'state')
  if retention and (not state or state == 'discarded') then
    redis.call('SET', key(id), value, 'PX', retention)
  else
    redis.call('SET', key(id), value)
  end
end

-- Removes the mark that `undo_claim.lua` has left on a record.
local function clear_unfinished(id)
  local value = (call('GET', key(id)) or ''):match('^(.*) unfinished$')
  if value then call('SET', key(id), value, 'KEEPTTL') end
end

-- Returns the time when a message is due or when its lease ends, and also its sorted set and lane.
local function available_at(id)
  local name, lane = unpack(call('HMGET', hash(id), 'state', 'lane'))
  return math.abs(call('ZSCORE', key(name), id)), name, lane or ''
end

-- The earliest due time that this script has given to a waiting message which is the first of its ordering key.
local earliest_due = math.huge

local function add_to_index(id, name, score)
  local lane = lane_of(name)
  call('ZADD', key(name), score, id)
  if lane then call('ZADD', key('lanes'), 0, lane) end
  if (lane or name == 'waiting') and score > 0 then earliest_due = math.min(earliest_due, score) end
end

-- Removes a message from a sorted set. If that empties a lane, also removes the lane's name.
local function remove_from(name, id)
  call('ZREM', key(name), id)
  local lane = lane_of(name)
  if lane and call('EXISTS', key(name)) == 0 then call('ZREM', key('lanes'), lane) end
end

-- Returns a token that is greater than all earlier tokens of the message, even if it was deleted in between.
local function next_token(id) return math.max(now, (get(id, 'token') or 0) + 1) end

-- Returns the state of a message if this is the token of its lease.
local function leased(id, token)
  local state = get(id, 'state')
  return (state == 'running' or state == 'leased') and get(id, 'token') == token and state
end

-- Returns the first messages in a part of a sorted set. Removes those whose hash has expired or was deleted by hand.
local function range(name, from, to, limit)
  local ids, found = {}, call('ZRANGEBYSCORE', key(name), from, to, 'LIMIT', 0, limit)
  for _, id in ipairs(found) do
    if get(id, 'state') then ids[#ids + 1] = id else remove_from(name, id) end
  end
  if #ids == 0 and #found > 0 then return range(name, from, to, limit) end
  return ids
end

-- Removes a message from the set of all messages. If it was the last one, also removes the group from the set of groups.
local function unlist(id)
  call('ZREM', key('created'), id)
  if call('EXISTS', key('created')) == 0 then call('SREM', prefix .. ':groups', group) end
end

-- Removes discarded messages whose hash has expired from the sorted sets. Without a retention, another process may
-- still have set one, so this looks at the oldest messages until it finds one that exists.
local function remove_expired()
  for _, id in ipairs(call('ZRANGEBYSCORE', key('discarded'), 0, now - (retention or 0) * 1000, 'LIMIT', 0, 1000)) do
    local state = get(id, 'state')
    if state == 'discarded' and not retention then return end
    if state ~= 'discarded' then
      call('ZREM', key('discarded'), id)
      call('ZREM', key('created-discarded'), id)
    end
    if not state then unlist(id) end
  end
end

-- Changes the state of a message and the time when it is available. Without a state, deletes the message.
-- `blocking` stands for a dead letter that stays among the messages with its ordering key.
local function move(id, state, at)
  local fields = call('HMGET', hash(id), 'state', 'created_at', 'ordering_key', 'lane')
  local old, created_at, ordering_key, lane = unpack(fields)
  local is_blocking, is_active = state == 'blocking', state == 'waiting' or state == 'running'
  if is_blocking then state = 'dead' end
  local name = index(state, lane)
  if old and old ~= name then
    remove_from(old, id)
    call('ZREM', key('created-' .. state_of(old)), id)
  end
  if not state then
    call('DEL', hash(id))
    unlist(id)
    if retention then call('PEXPIRE', key(id), retention) end
  else
    if not created_at then
      -- This time must be unique in the group, because it defines the order of the messages.
      local last = call('ZRANGE', key('created'), -1, -1, 'WITHSCORES')[2] or 0
      created_at = math.max(now, last + 1)
      call('HSET', hash(id), 'created_at', created_at)
    end
    if old ~= name then call('HSET', hash(id), 'state', name) end
    call('SADD', prefix .. ':groups', group)
    call('ZADD', key('created'), created_at, id)
    call('ZADD', key('created-' .. state), created_at, id)
    add_to_index(id, name, state == 'dead' and created_at or ordering_key and is_active and -at or at)
  end
  if not ordering_key then return end
  if is_active or is_blocking then
    call('ZADD', key(order(ordering_key)), created_at, id)
  else
    call('ZREM', key(order(ordering_key)), id)
  end
  -- Only the first message can be due, so the second gets a negative time. All others already have one.
  for position, id in ipairs(range(order(ordering_key), 0, '+inf', 2)) do
    local at, name = available_at(id)
    add_to_index(id, name, (position == 1 or name == 'dead') and at or -at)
  end
end

local function lease(id, state, duration)
  call('HSET', hash(id), 'token', next_token(id))
  move(id, state, now + duration)
end

local FIELDS = {'state', 'created_at', 'attempts', 'token', 'message_id', 'subject', 'origin', 'published_at',
                'ordering_key', 'lane', 'notes', 'error', 'headers', 'payload'}
-- Returns the first fields of a message, with their names. The last of all is the payload.
local function read(id, count)
  local values = call('HMGET', hash(id), unpack(FIELDS, 1, count))
  local state, ordering_key = state_of(values[1]), values[9]
  local at = math.abs(call('ZSCORE', key(values[1]), id))
  values[1] = state
  local fields = {'id', id, 'available_at', string.format('%.0f', at)}
  if state == 'dead' and ordering_key and call('ZSCORE', key(order(ordering_key)), id) then
    fields[5], fields[6] = 'blocks_key', ''
  end
  for i, value in ipairs(values) do
    if value then fields[#fields + 1], fields[#fields + 2] = FIELDS[i], value end
  end
  return fields
end

-- Stores the message whose arguments start at `first`: id, state, delay, number of fields, fields and their values.
-- The delay begins at the time `start`. Returns where the next message starts.
-- Deletes the answer, because the transaction that wrote it may have failed.
local function park(first, start)
  local id, state, delay, fields = unpack(ARGV, first, first + 3)
  local last = first + 3 + 2 * fields
  call('DEL', key('answer:' .. id))
  if get(id, 'state') then move(id) end
  call('HSET', hash(id), unpack(ARGV, first + 4, last))
  move(id, state, start + delay)
  call('PERSIST', key(id))
  clear_unfinished(id)
  return last + 1
end

-- Calls a function for each pair of arguments from `first` on, and returns its results.
local function map_pairs(first, f)
  local results = {}
  for i = first, #ARGV, 2 do results[#results + 1] = f(ARGV[i], ARGV[i + 1]) end
  return results
end
