-- Arguments: messages, as described for `park`.
local first = 4
while first <= #ARGV do first = park(first) end
return redis.status_reply('OK')
