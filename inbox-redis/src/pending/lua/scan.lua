-- Arguments: sorted set, time of the last message of the previous page, limit, the size below which messages are whole.
local ids, whole_below = range(ARGV[4], '(' .. ARGV[5], '+inf', ARGV[6]), tonumber(ARGV[7])
local function size(id) return call('HSTRLEN', hash(id), 'headers') + call('HSTRLEN', hash(id), 'payload') end
for i, id in ipairs(ids) do
  ids[i] = read(id, whole_below > 0 and size(id) < whole_below and #FIELDS or #FIELDS - 2)
end
return ids
