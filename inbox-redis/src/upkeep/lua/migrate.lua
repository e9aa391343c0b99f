-- Moves the record and the dead letter of one message from schema version 1. Returns whether there was anything to move.
-- Arguments: id; the old keys of the record, the dead letter and the list of dead letters; if there is a dead letter,
-- when it died and, if that is known, when it was published.
local old_record, old_letter, old_list, died_at, published_at = unpack(ARGV, 5, 9)
local record = call('GET', old_record)
local state, died_text = unpack(call('HMGET', old_letter, 'state', 'died_at'))
if not (record or state) then return 0 end

-- Version 2 did not see the old keys, and may have processed or parked the message again.
local is_known = call('EXISTS', key(id)) == 1
if record then
  local value, left = record:gsub(' claim=%x+', ''), call('PTTL', old_record)
  if left < 0 then
    call('SET', key(id), value, 'NX')
  elseif not call('SET', key(id), value, 'NX', 'PX', math.max(left, 1)) then
    call('PEXPIRE', key(id), left, 'GT')
  end
end

-- Version 1 wrote a dead letter and its record with the same time, which the record has in milliseconds. Any other
-- record shows that the message was processed. It must not be pending, because a retry would repeat its effect.
local is_processed = record and (state ~= 'dead' or record:sub(1, 23) > died_text:sub(1, 23))
if is_processed and get(id, 'state') then
  move(id)
  call('PEXPIRE', key(id), math.max(call('PTTL', old_record), 1), 'GT')
end

if state then
  if not (is_known or is_processed) then
    local created_at = tonumber(died_at)
    while call('ZRANGEBYSCORE', key('created'), created_at, created_at)[1] do created_at = created_at + 1 end
    call('HSET', hash(id), 'created_at', created_at, 'message_id', id, 'token', next_token(id))
    for _, field in ipairs({'subject', 'origin', 'error', 'attempts', 'headers', 'payload'}) do
      call('HSET', hash(id), field, call('HGET', old_letter, field))
    end
    if published_at then call('HSET', hash(id), 'published_at', published_at) end
    move(id, 'dead')
    call('SET', key(id), died_text, 'NX')
    call('PERSIST', key(id))
  end
  call('ZREM', old_list, died_text .. ' ' .. id)
end
call('DEL', old_record, old_letter)
return 1
