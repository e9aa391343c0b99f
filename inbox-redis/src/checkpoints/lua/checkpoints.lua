-- Arguments: `read` and the beginning of the names; or `swap`, the name, the timeline, and the expected and the new text;
-- or `redate`, the id of a record, and its expected and its new time.
-- An empty text means no row. It needs only its own permissions, and asks for them before it writes.
local names = key('checkpoints')
local function row(name) return key('checkpoint:' .. name) end

local function why_no_timeline(info)
  if type(info) == 'string' then return 'NOTIMELINE INFO lacks run_id or master_replid' end
  local can_tell, is_allowed = pcall(redis.acl_check_cmd, 'INFO')
  if can_tell and not is_allowed then return 'NOPERM INFO is rejected for this user' end
  return 'NOTIMELINE the server refuses INFO in scripts: ' .. tostring(info.err)
end

-- Each start gives a server a new run id, and each promotion a new replication id.
local function timeline()
  local info = redis.pcall('INFO', 'server', 'replication')
  local function field(name) return type(info) == 'string' and string.match(info, '\n' .. name .. ':(%w+)') end
  local run, history = field('run_id'), field('master_replid')
  if not (run and history) then error({err = why_no_timeline(info)}) end
  if field('role') ~= 'master' then error({err = 'READONLY the server is a replica'}) end
  return run .. '-' .. history
end

-- Like `redate`, for the record that must never expire.
local function reseal(record_id, expected, new)
  local record = key(record_id)
  need('GET', record) need('SET', record, 0)
  if redis.call('GET', record) ~= expected then return 0 end
  redis.call('SET', record, new)
  return 1
end

local function read(start)
  local rows = {}
  need('ZRANGE', names, 0, 0) need('GET', row(start))
  -- `~` comes after all characters of names.
  for _, name in ipairs(redis.call('ZRANGE', names, '[' .. start, '(' .. start .. '~', 'BYLEX')) do
    local text = redis.call('GET', row(name))
    if text then rows[#rows + 1] = {name, text} end
  end
  return {time, timeline(), rows}
end

local function swap(name, expected_timeline, expected, new)
  need('ZSCORE', names, 0) need('ZADD', names, 0, 0) need('ZREM', names, 0)
  need('GET', row(name)) need('SET', row(name), 0) need('DEL', row(name))
  -- As in `read`, a row needs both keys. Somebody may have deleted one.
  local current = redis.call('ZSCORE', names, name) and redis.call('GET', row(name)) or ''
  if timeline() ~= expected_timeline or current ~= expected then return 0 end
  if new == '' then
    redis.call('DEL', row(name))
    redis.call('ZREM', names, name)
  else
    redis.call('SET', row(name), new)
    redis.call('ZADD', names, 0, name)
  end
  return 1
end

local function redate(record_id, expected, new)
  local record, answer = key(record_id), key('answer:' .. record_id)
  need('GET', record) need('SET', record, 0) need('PEXPIRE', record, 0) need('PEXPIRE', answer, 0)
  local value = redis.call('GET', record)
  if not value or string.sub(value, 1, #expected) ~= expected then return 0 end
  redis.call('SET', record, new .. string.sub(value, #expected + 1), 'KEEPTTL')
  -- `GT` leaves a key without a TTL alone, such as the record of a pending message.
  if retention then
    redis.call('PEXPIRE', record, retention, 'GT')
    redis.call('PEXPIRE', answer, retention, 'GT')
  end
  return 1
end

if ARGV[4] == 'redate' then return redate(unpack(ARGV, 5, 7)) end
if ARGV[4] == 'read' then return read(ARGV[5]) end
if ARGV[4] == 'reseal' then return reseal(unpack(ARGV, 5, 7)) end
return swap(unpack(ARGV, 5, 8))
