-- Arguments: the scratch key of `count_errors.lua`; the error and the note for a dead letter; pairs of id and the new
-- value of the record, which is empty if there is no record to change.
-- Deletes the messages. If a command of this commit has failed, a dequeued message becomes a dead letter instead.
local before = redis.pcall('GET', ARGV[4])
local counts = type(before) == 'string' and before ~= '' and redis.pcall('INFO', 'errorstats')
local has_failed = type(counts) == 'string' and before ~= own_errors(counts)

map_pairs(7, function(id, record)
  if has_failed and get(id, 'state') == 'running' then
    -- A dead letter has no answer, but `finish_settle.lua` may need it. The prefix tells an empty answer from none.
    local answer = call('GET', key('answer:' .. id))
    call('DEL', key('answer:' .. id))
    call('HSET', hash(id), 'answer', answer and '=' .. answer or '')
    make_unfinished(id, ARGV[5], ARGV[6])
  else
    move(id)
    if record ~= '' then set_record(id, record) end
  end
end)
return redis.status_reply('OK')
