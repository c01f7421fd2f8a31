-- Free the lock if it is ours, unless this request is late and a later round counts on it.
-- Reply: 1 if it was freed.
local lock, fence, ballot, pause = unpack(KEYS)
local value, round, keep, channel, process, pause_ttl = unpack(ARGV)

if redis.call('GET', lock) ~= value then return 0 end
if tonumber(redis.call('HGET', ballot, 'round') or 0) > tonumber(round) then return 0 end
redis.call('PEXPIRE', lock, keep) -- 0 deletes it

-- Nobody sleeps on a vote that was never confirmed. With a message, the losers would wake each other without end.
if redis.call('PEXPIRE', fence, keep) == 1 then
  redis.pcall('PUBLISH', channel, keep)
  if pause_ttl ~= '0' and redis.call('HDEL', ballot, 'wanted') == 1 then
    redis.call('SET', pause, process, 'PX', pause_ttl)
  end
end
return 1
