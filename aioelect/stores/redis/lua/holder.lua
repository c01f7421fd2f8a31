-- Reply: {ms left, the holder without its owner value, its token}, or nil if the lock is free or only reserved.
local lock, fence = unpack(KEYS) -- the fence is optional

local found = redis.call('GET', lock)
if not found or (#found == 16 and string.find(found, '^%x+$')) then return nil end
return {redis.call('PTTL', lock), string.match(found, ' (.*)') or '', fence and redis.call('GET', fence) or ''}
