-- SQLite has no stored procedures, so each kind of write is a trigger. Inserting a row into `requests` executes the
-- request and sets its `reply`. All these objects are temporary, so they belong to the connection and not to the file.

CREATE TEMP TABLE requests (
    id INTEGER PRIMARY KEY,
    -- The fields of `Request`.
    action, name TEXT, low INTEGER, high INTEGER, waiter TEXT, owner TEXT, ttl, identity, metadata,
    queue, again, keep, token, value, expected,
    now, microseconds,  -- the monotonic clock and the wall clock
    reply  -- JSON
);

-- The locks in a request's range of permits that are currently held, by any claim.
CREATE TEMP VIEW held AS
    SELECT requests.id AS request, locks.*
    FROM requests JOIN locks ON locks.name = requests.name AND permit BETWEEN low AND high;

-- The waiters that are queued for the same range of permits as a request.
CREATE TEMP VIEW queued AS
    SELECT requests.id AS request, waiters.* FROM requests JOIN waiters USING (name, low, high);

-- This trigger runs first, so the other triggers see only rows that have not expired.
CREATE TEMP TRIGGER expire BEFORE INSERT ON requests BEGIN
    DELETE FROM locks WHERE expires <= NEW.now;
    DELETE FROM waiters WHERE expires <= NEW.now;
    DELETE FROM waiters WHERE reserved AND expires > NEW.now + 60;  -- left from before a reboot reset the clock
END;

-- A subroutine that reserves the free permits for the first waiters. A crashed waiter delays the queue by 0.5 s.
CREATE TEMP VIEW reserve (request, permits, now) AS SELECT NULL, NULL, NULL;
CREATE TEMP TRIGGER reserve INSTEAD OF INSERT ON reserve BEGIN
    UPDATE waiters SET reserved = 1, expires = NEW.now + 0.5
    WHERE NOT reserved AND position IN (
        SELECT position FROM queued WHERE request = NEW.request ORDER BY reserved DESC, position
        LIMIT NEW.permits - (SELECT count(*) FROM held WHERE request = NEW.request)
    );
END;

-- The reply is [true, token, permit], or [false, when to try again, the identity of the holder].
CREATE TEMP TRIGGER acquire AFTER INSERT ON requests WHEN NEW.action = 'acquire' BEGIN
    -- The claim may already hold the lock, if an earlier attempt succeeded after its caller had timed out.
    UPDATE locks SET expires = NEW.now + NEW.ttl
    WHERE name = NEW.name AND permit BETWEEN NEW.low AND NEW.high AND owner = NEW.owner;

    -- A live waiter sends a request at least once per ttl, which keeps its place in the queue.
    INSERT INTO waiters (name, low, high, waiter, identity, expires)
    SELECT NEW.name, NEW.low, NEW.high, NEW.waiter, NEW.identity, NEW.now + 1.25 * NEW.ttl + 1 WHERE NEW.queue
    ON CONFLICT (name, low, high, waiter) DO UPDATE SET identity = excluded.identity, expires = excluded.expires
    WHERE NOT reserved;

    -- An expired lock is also reserved for the first waiter. A request that doesn't queue skips this step, so that its
    -- only attempt doesn't fail because of a waiter that may have crashed.
    INSERT INTO reserve SELECT NEW.id, NEW.high - NEW.low + 1, NEW.now WHERE NEW.queue;

    -- Acquire the lowest free permit, unless all free permits are reserved for other waiters. A token is never below
    -- the wall-clock time, so tokens keep increasing even if the file is deleted.
    INSERT INTO locks (name, permit, owner, identity, metadata, since, token, ttl, expires)
    SELECT
        NEW.name, permit, NEW.owner, NEW.identity, NEW.metadata, NEW.microseconds,
        max(NEW.microseconds, ifnull((SELECT token FROM last_token), 0) + 1), NEW.ttl, NEW.now + NEW.ttl
    FROM (SELECT NEW.low AS permit UNION SELECT permit + 1 FROM held WHERE request = NEW.id) AS candidate
    WHERE NOT EXISTS (SELECT 1 FROM locks WHERE name = NEW.name AND permit = candidate.permit)
        AND NOT EXISTS (SELECT 1 FROM held WHERE request = NEW.id AND owner = NEW.owner)
        AND NEW.high - NEW.low + 1 > (SELECT count(*) FROM held WHERE request = NEW.id)
            + (SELECT count(*) FROM queued WHERE request = NEW.id AND reserved AND waiter != NEW.waiter)
    ORDER BY permit LIMIT 1;

    DELETE FROM waiters
    WHERE (name, low, high, waiter) = (NEW.name, NEW.low, NEW.high, NEW.waiter)
        AND EXISTS (SELECT 1 FROM held WHERE request = NEW.id AND owner = NEW.owner);

    UPDATE requests SET reply = coalesce(
        (SELECT json_array(json('true'), token, permit) FROM held WHERE request = NEW.id AND owner = NEW.owner),
        (SELECT json_array(json('false'), expires, identity) FROM held WHERE request = NEW.id ORDER BY expires),
        (SELECT json_array(json('false'), min(expires), NULL) FROM queued WHERE request = NEW.id AND reserved)
    ) WHERE id = NEW.id;
END;

CREATE TEMP TRIGGER remember_token AFTER INSERT ON main.locks BEGIN
    REPLACE INTO last_token VALUES (1, NEW.token);
END;

-- The reply is 1 if the claim holds the lock.
CREATE TEMP TRIGGER renew AFTER INSERT ON requests WHEN NEW.action = 'renew' BEGIN
    UPDATE locks SET expires = NEW.now + NEW.ttl
    WHERE name = NEW.name AND permit BETWEEN NEW.low AND NEW.high AND owner = NEW.owner;
    UPDATE requests SET reply = changes() WHERE id = NEW.id;
END;

-- The reply is 1 if the claim held the lock.
CREATE TEMP TRIGGER release AFTER INSERT ON requests WHEN NEW.action = 'release' BEGIN
    UPDATE locks SET released = 1, expires = NEW.now + NEW.keep
    WHERE name = NEW.name AND permit BETWEEN NEW.low AND NEW.high AND owner = NEW.owner;
    UPDATE requests SET reply = changes() WHERE id = NEW.id;
    DELETE FROM locks WHERE expires <= NEW.now;

    DELETE FROM waiters
    WHERE (name, low, high, waiter) = (NEW.name, NEW.low, NEW.high, NEW.waiter) AND NOT NEW.again;

    -- If the same process is about to acquire the lock again, reserve the lock for that process.
    REPLACE INTO waiters (name, low, high, waiter, identity, expires, reserved)
    SELECT NEW.name, NEW.low, NEW.high, NEW.waiter, NEW.identity, NEW.now + 0.5, 1
    WHERE NEW.again AND NEW.keep = 0 AND (SELECT reply FROM requests WHERE id = NEW.id);

    INSERT INTO reserve VALUES (NEW.id, NEW.high - NEW.low + 1, NEW.now);
END;

-- The reply is 1 if the holder had this token. Waiters detect in their next poll that the lock is free.
CREATE TEMP TRIGGER force_release AFTER INSERT ON requests WHEN NEW.action = 'force_release' BEGIN
    DELETE FROM locks WHERE name = NEW.name AND permit = NEW.low AND token = NEW.token;
    UPDATE requests SET reply = changes() WHERE id = NEW.id;
END;

-- The reply is 1 if the record was written.
CREATE TEMP TRIGGER write_record AFTER INSERT ON requests WHEN NEW.action = 'write_record' BEGIN
    REPLACE INTO records SELECT NEW.name, NEW.value
    WHERE (SELECT value FROM records WHERE name = NEW.name) IS NEW.expected;
    UPDATE requests SET reply = changes() WHERE id = NEW.id;
END;
