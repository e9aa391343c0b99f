-- Arguments: the note on possible effects, and for each message its id, its token, what follows, the number of fields,
-- and the fields and their values. What follows is `keep` for the lease, a delay, `dead` or `blocking`.
-- Returns for each whether the lease was valid.
local effects_note, results = ARGV[4], {}

-- The new notes of an unfinished message may describe another error, such as a timeout.
local function keep_effects_note(id)
  local notes = get(id, 'notes') or ''
  if notes:sub(-#effects_note) ~= effects_note then call('HSET', hash(id), 'notes', notes .. effects_note) end
end

local function update(id, token, after, first, last)
  local state, delay = leased(id, token), tonumber(after)
  -- The holder of the lease may still decide how an unfinished message treats its ordering key.
  if not state and (delay or after == 'keep' or not is_unfinished(id, token)) then return 0 end
  if first < last then call('HSET', hash(id), unpack(ARGV, first, last)) end
  if not state then keep_effects_note(id) end
  if after == 'keep' then return 1 end
  call('HSET', hash(id), 'token', next_token(id))
  if delay then
    -- Each is due a microsecond after the previous one, so that they are taken in this order. Updating one takes longer.
    move(id, state == 'leased' and 'leased' or 'waiting', now + delay + #results)
  else
    move(id, after)
  end
  return 1
end

local first = 5
while first <= #ARGV do
  local id, token, after, fields = unpack(ARGV, first, first + 3)
  local last = first + 3 + 2 * fields
  table.insert(results, update(id, token, after, first + 4, last))
  first = last + 1
end
return results
