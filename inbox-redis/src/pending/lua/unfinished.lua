-- Follows `common.lua` in the scripts that handle a dequeued message whose commit had a failed command.

-- Makes a running message a dead letter, because another attempt would repeat the commands that have run.
local function make_unfinished(id, failure, effects_note)
  local notes = (get(id, 'notes') or '') .. effects_note
  call('HSET', hash(id), 'error', failure, 'notes', notes, 'unfinished', get(id, 'token'))
  move(id, 'blocking')
end

-- Returns whether a message is still the dead letter that `make_unfinished` has made under this token.
local function is_unfinished(id, token)
  return get(id, 'state') == 'dead' and get(id, 'token') == token and get(id, 'unfinished') == token
end

