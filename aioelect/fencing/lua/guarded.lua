-- Run the user's script only if the token is not older than the newest that this resource has seen.
--
-- KEYS[1]  fence: string, the newest token; in the hash slot of the data, and outlives it
-- KEYS[2+] the data's keys: KEYS[1+] of the script
-- ARGV     token, how long the fence outlives the data in ms, then ARGV[1+] of the script
-- Reply    {newest, what the script returned}   carried out; newest is the token itself
--          {newest}                             rejected: a newer one has been seen; nothing was written
--
-- No shebang: with one, Redis 6.2 couldn't parse the script, and a full server would refuse to run it.
local fence, token, retention = KEYS[1], ARGV[1], tonumber(ARGV[2])

-- Numbers are compared as decimal strings: a Lua number is a double and loses digits beyond 2^53.
local newest = redis.call('GET', fence)
if newest and (#newest > #token or (#newest == #token and newest > token)) then return {newest} end

-- Store the token first: if the script fails half-way, it may have written, and older tokens must be rejected after that.
redis.call('SET', fence, token)

local function script(KEYS, ARGV)
--BODY--
end
local keys, arguments = {unpack(KEYS, 2)}, {unpack(ARGV, 3)}
local done, result = pcall(script, keys, arguments)

-- Keep the fence as long as the data, plus the retention: a late write may come when the data has already expired.
local longest = 0
for _, key in ipairs(keys) do
  local left = redis.call('PTTL', key)
  if left == -1 then longest = nil break end
  if left > longest then longest = left end
end
if longest then redis.call('PEXPIRE', fence, string.format('%.0f', longest + retention)) end

if not done then return type(result) == 'table' and result or redis.error_reply(result) end
return {token, result}
