-- Follows `common.lua` in the scripts that depend on the age of records.

-- Returns the time of a record in microseconds since 1970, or nothing if the key holds no record.
local function record_time(id)
  local record = call('GET', key(id)) or ''
  local year, month, day, hour, minute, second = record:match('^(%d+)%-(%d+)%-(%d+)T(%d+):(%d+):([%d.]+)Z')
  if not year then return end
  -- Let the year begin in March, so that a leap day comes last. 719468 days lie between March of the year 0 and 1970.
  year, month = year - (tonumber(month) < 3 and 1 or 0), (month + 9) % 12
  local leap_days = math.floor(year / 4) - math.floor(year / 100) + math.floor(year / 400)
  local days = year * 365 + leap_days + math.floor((153 * month + 2) / 5) + day - 1 - 719468
  return ((days * 24 + hour) * 60 + minute) * 60000000 + second * 1000000
end

