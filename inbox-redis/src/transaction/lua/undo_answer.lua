-- Arguments: id, the answer that a failed commit has written, and the answer that it has replaced.
local answer = key('answer:' .. id)
if call('GET', answer) == ARGV[5] then redis.call('SET', answer, ARGV[6], 'KEEPTTL') end
