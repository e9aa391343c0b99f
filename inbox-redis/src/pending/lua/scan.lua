-- Arguments: sorted set, time of the last message of the previous page, limit, the size below which messages are whole.
-- Stops early after long texts, because the server does nothing else meanwhile.
local MAX_BYTES = 1024 * 1024
local ids, whole_below = range(ARGV[4], '(' .. ARGV[5], '+inf', ARGV[6]), tonumber(ARGV[7])
local function size(id) return call('HSTRLEN', hash(id), 'headers') + call('HSTRLEN', hash(id), 'payload') end
local messages, bytes = {}, 0
for i, id in ipairs(ids) do
  messages[i] = read(id, whole_below > 0 and size(id) < whole_below and #FIELDS or #FIELDS - 2)
  for _, text in ipairs(messages[i]) do bytes = bytes + #text end
  if bytes >= MAX_BYTES then break end
end
return messages
