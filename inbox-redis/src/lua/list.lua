-- Arguments: sorted set, time of the last message of the previous page, limit.
local ids = range(ARGV[4], '(' .. ARGV[5], '+inf', ARGV[6])
for i, id in ipairs(ids) do ids[i] = read(id, #FIELDS - 2) end
return ids
