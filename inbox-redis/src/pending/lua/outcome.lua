-- Keys: a record, its answer, and the hash of its message. Arguments: the outcome, and the retention if there is one.
-- Writes the outcome as the answer, to expire with the record. A commit sends this script once per outcome, so it does
-- not start with `common.lua`.
local record, answer, hash = unpack(KEYS)
local outcome, retention = ARGV[1], tonumber(ARGV[2])
if redis.call('EXISTS', record) == 1 then
  -- If the message is still pending, this commit deletes it later, and the record then gets a full retention period.
  local ttl = redis.call('EXISTS', hash) == 1 and retention
  -- `PTTL` is an optional permission.
  local may_read_ttl = not redis.acl_check_cmd or redis.acl_check_cmd('PTTL', record)
  ttl = ttl or may_read_ttl and redis.call('PTTL', record) or retention or -1
  if ttl < 0 then redis.call('SET', answer, outcome) else redis.call('SET', answer, outcome, 'PX', math.max(ttl, 1)) end
end
return redis.status_reply('OK')
