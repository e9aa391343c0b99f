-- Arguments: ordering keys.
local blocked = {}
for i = 4, #ARGV do blocked[i - 3] = call('EXISTS', key(order(ARGV[i]))) end
return blocked
