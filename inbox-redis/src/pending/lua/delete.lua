-- Argument: id.
move(id)
return redis.status_reply('OK')
