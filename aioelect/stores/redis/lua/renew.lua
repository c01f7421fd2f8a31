-- Restart the ttl of a lock if it is ours. A full server accepts PEXPIRE, but would refuse SET.
-- Reply: 1 if it is ours.
local lock, fence = unpack(KEYS) -- the fence is optional
local value, ttl, fence_ttl = unpack(ARGV)

if redis.call('GET', lock) ~= value then return 0 end
if fence and redis.call('PTTL', fence) < tonumber(fence_ttl) then redis.call('PEXPIRE', fence, fence_ttl) end
return redis.call('PEXPIRE', lock, ttl)
