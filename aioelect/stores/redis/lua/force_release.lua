-- Free a lock if its holder has the given token, and wake all waiters. acquire.lua then serves them in their order.
-- Reply: 1 if it was freed.
local lock, fence = unpack(KEYS)
local token = ARGV[1] -- the other arguments are channels

-- A value without a space is a reservation, and the fence then still has the token of the previous holder.
if not string.find(redis.call('GET', lock) or '', ' ') or redis.call('GET', fence) ~= token then return 0 end

redis.call('DEL', lock)
for index = 2, #ARGV do redis.pcall('PUBLISH', ARGV[index], '0') end
return 1
