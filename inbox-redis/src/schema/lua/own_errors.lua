-- Removes the errors that other clients get while a slow script runs from the text of `INFO errorstats`.
local function own_errors(counts)
  return '#' .. counts:gsub('errorstat_BUSY:[^\n]*\n', ''):gsub('errorstat_EXECABORT:[^\n]*\n', '')
end
