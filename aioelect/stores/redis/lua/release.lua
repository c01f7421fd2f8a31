-- Free a lock or a permit if it is ours, leave the queue, and reserve what is free for the next waiters.
-- While a cluster moves the slot, KEYS has only the lock.
-- Reply: 1 if it was ours.
local again, keep = ARGV[6] == '1', ARGV[7]

local held, free = 0, {}
for _, key in ipairs(locks) do
  local found = redis.call('GET', key)
  if found == value then held = 1 end
  if found == value and keep ~= '0' then
    redis.call('PEXPIRE', key, keep)
    publish(keep)
  elseif found == value or found == waiter or not found then
    if found then redis.call('DEL', key) end
    free[#free + 1] = key
  end
end
if not queue then return held end

if not again then leave_queue(waiter) end
for index, key in ipairs(free) do
  local first, ms = first_waiter()
  if not first then
    publish('0')
    break
  end
  if again and index == 1 then first, ms = waiter, reservation end
  reserve(key, first, ms)
end
return held
