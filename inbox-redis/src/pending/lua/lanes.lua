-- Arguments: the upper bound, as `ZRANGE BYLEX` takes it, and the limit. Returns names in descending order.
return call('ZRANGE', key('lanes'), ARGV[4], '-', 'BYLEX', 'REV', 'LIMIT', 0, ARGV[5])
