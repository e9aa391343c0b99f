-- Follows `common.lua` in the scripts with which a relay frees the memory of a full server. Such a server refuses the
-- writes of a script, unless the first is a deletion. The declared key never exists.
-- Other groups are still refused, because a handler would run only to have its commit refused.
local OUTBOX_SUFFIX = '-outbox'
if group:sub(-#OUTBOX_SUFFIX) == OUTBOX_SUFFIX then call('DEL', KEYS[1]) end

