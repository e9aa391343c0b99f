-- Arguments: ids.
for i = 4, #ARGV do clear_unfinished(ARGV[i]) end
