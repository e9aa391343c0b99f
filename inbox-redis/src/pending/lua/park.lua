-- Arguments: messages, as described for `park`.
-- Each is due a microsecond after the previous one, so that they are taken in this order. Storing one takes longer.
local first, start = 4, now
while first <= #ARGV do first, start = park(first, start), start + 1 end
wake_listeners(start)
return redis.status_reply('OK')
