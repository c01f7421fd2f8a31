-- Take a lock, or any permit of a semaphore. KEYS end with the token counter of each lock.
-- Reply: {1, token, permit}, or {0, ms until it is worth asking again, the holder without its owner value, its token}.
local ttl, fence_ttl, highest_seen, join, announce = unpack(ARGV, 6)
local fences = {unpack(KEYS, count + 3)}

local function grant(index, repeated)
  local key, fence = locks[index], fences[index]
  local last = tonumber(redis.call('GET', fence) or '')
  local now = microseconds()
  local token = repeated and last or math.max(now, last or 0, tonumber(highest_seen)) + 1
  if token >= 2^53 then return redis.error_reply('OVERFLOW ' .. fence) end
  -- The counter must last until the clock has passed it.
  local life = string.format('%.0f', tonumber(fence_ttl) + math.max(token - now, 0) / 1000)
  -- The lock is written last, so that a command that is denied leaves none behind.
  redis.call('SET', fence, string.format('%.0f', token), 'PX', life)
  redis.call('PEXPIRE', fence, life) -- if this is denied, fail now and not at the first renewal
  leave_queue(waiter)
  redis.call('SET', key, value, 'PX', ttl)
  if announce == '1' then publish(ttl) end
  return {1, token, index - 1}
end

local found, reserved = {}, nil
for index, key in ipairs(locks) do
  found[index] = redis.call('GET', key)
  if found[index] == value then return grant(index, true) end -- the reply to an earlier attempt was lost
  if found[index] == waiter then reserved = index end
end
if reserved then return grant(reserved) end

-- A lock that has expired goes to the first waiter too. But a single attempt must not fail for one that may be dead.
for index, key in ipairs(locks) do
  if not found[index] then
    local first, ms = first_waiter()
    if not first or first == waiter or join == '0' then return grant(index) end
    reserve(key, first, ms)
    found[index] = first
  end
end

-- A waiter asks at least once a ttl.
if join == '1' then join_queue(2 * tonumber(ttl) + 2000) end

-- A busy semaphore always has a reservation that is about to end. Only the front of its queue needs to follow that.
local far_back = #locks > 1 and (redis.call('ZRANK', queue, waiter) or 0) >= 10
local soonest, left = 1, nil
for index, key in ipairs(locks) do
  local pttl = redis.call('PTTL', key)
  if pttl == -1 then return redis.error_reply('WRONGTYPE ' .. key .. ' never expires') end
  if far_back and not string.find(found[index], ' ') then pttl = tonumber(ttl) end
  if not left or pttl < left then soonest, left = index, pttl end
end
local holder = string.match(found[soonest], ' (.*)') or ''
return {0, math.max(left, 0), holder, redis.call('GET', fences[soonest]) or ''}
