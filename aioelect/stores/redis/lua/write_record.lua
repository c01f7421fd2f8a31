-- Compare and set. Without `expected`, the record must be missing.
-- Reply: 1 if it was written.
local channel, value, expected = unpack(ARGV)

if (redis.call('GET', KEYS[1]) or nil) ~= expected then return 0 end
redis.call('SET', KEYS[1], value)
redis.pcall('PUBLISH', channel, '0')
return 1
