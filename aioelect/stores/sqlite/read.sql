-- Returns the replies to a batch of reads as a JSON array. `batch` has one row for each `Request`.
SELECT json_group_array(json(CASE action
    WHEN 'read_record' THEN json_quote((SELECT value FROM records WHERE name = batch.name))

    WHEN 'holder' THEN (
        SELECT json_array(identity, token, expires, metadata, since) FROM locks
        WHERE name = batch.name AND permit = batch.low AND expires > :now
    )

    -- A plain name stands for a lock (`low` is -1) or a whole semaphore (`low` is 0), and "api#2" for a single permit.
    WHEN 'waiters' THEN (
        SELECT json_group_array(identity) FROM (
            SELECT identity FROM waiters
            WHERE name = batch.name AND expires > :now
                AND (batch.low BETWEEN low AND high OR (batch.low = -1 AND low = 0))
            ORDER BY reserved DESC, position
        )
    )

    WHEN 'names' THEN (
        SELECT json_group_array(CASE permit WHEN -1 THEN name ELSE name || '#' || permit END) FROM locks
        WHERE expires > :now
    )

    -- A value that changes with each acquisition and release, but not with a renewal.
    WHEN 'terms' THEN (
        SELECT json_group_array(json_array(token, released)) FROM locks
        WHERE name = batch.name AND permit BETWEEN batch.low AND batch.high
    )

    -- When the waiter should try again: 0 if a permit is available to it, and otherwise the time of the next expiry.
    WHEN 'next_chance' THEN (
        SELECT CASE WHEN count(*) < batch.high - batch.low + 1 THEN 0 ELSE min(expires) END FROM (
            SELECT expires FROM locks WHERE name = batch.name AND permit BETWEEN batch.low AND batch.high
            UNION ALL
            SELECT expires FROM waiters
            WHERE (name, low, high) = (batch.name, batch.low, batch.high) AND reserved AND waiter != batch.waiter
        )
    )
END))
FROM batch
