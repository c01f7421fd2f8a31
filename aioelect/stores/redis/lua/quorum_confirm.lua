-- Renew the lock if it is ours. With a token, record that as the choice of the majority.
-- Reply: 1 if it is ours.
local lock, fence, ballot = unpack(KEYS)
local value, round, ttl, ballot_ttl, token, channel = unpack(ARGV)

if redis.call('GET', lock) ~= value then return 0 end
redis.call('PEXPIRE', lock, ttl) -- first, since a full server lets a script go on once it has written
local highest, last_round = unpack(redis.call('HMGET', ballot, 'highest', 'round'))
redis.call('HSET', ballot, 'round', math.max(round, last_round or 0))
if token then
  if tonumber(token) > tonumber(highest or 0) then redis.call('HSET', ballot, 'highest', token) end
  redis.call('SET', fence, token, 'PX', ttl)
  redis.pcall('PUBLISH', channel, ttl)
end
redis.call('PEXPIRE', fence, ttl)
redis.call('PEXPIRE', ballot, ballot_ttl)
return 1
