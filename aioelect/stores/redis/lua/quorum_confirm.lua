-- Renew the lock if it is ours. With a token, record that as the choice of the majority.
-- Reply: 1 if it is ours.
local lock, fence, ballot = unpack(KEYS)
local value, round, ttl, ballot_ttl, token, channel = unpack(ARGV)

local ours = redis.call('GET', lock) == value
if not ours and not token then return 0 end
if ours then redis.call('PEXPIRE', lock, ttl) end -- first, since a full server lets a script go on once it has written

-- A server that voted for somebody else records the token too, so that as many as possible know it.
local highest, last_round = unpack(redis.call('HMGET', ballot, 'highest', 'round'))
highest = math.max(tonumber(highest or 0), tonumber(token or 0))
redis.call('HSET', ballot, 'highest', string.format('%.0f', highest))

-- The token may come from a server whose clock is ahead. The ballot must last until our own clock has passed it.
local time = redis.call('TIME')
local ahead = math.max(highest - (tonumber(time[1]) * 1000000 + tonumber(time[2])), 0) / 1000
local life = math.max(tonumber(ballot_ttl) + ahead, redis.call('PTTL', ballot))
redis.call('PEXPIRE', ballot, string.format('%.0f', life))
if not ours then return 0 end

redis.call('HSET', ballot, 'round', math.max(tonumber(round), tonumber(last_round or 0)))
if token then
  redis.call('SET', fence, token, 'PX', ttl)
  redis.pcall('PUBLISH', channel, ttl)
end
redis.call('PEXPIRE', fence, ttl)
return 1
