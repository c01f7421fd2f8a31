-- SQLite has no stored procedures, so each kind of write is a trigger: inserting a row into `requests` carries the
-- request out and sets its `reply`. All of this is temporary, so it belongs to the connection and not to the file.

CREATE TEMP TABLE requests (
    id INTEGER PRIMARY KEY,
    -- The fields of `Request`.
    action, name TEXT, low INTEGER, high INTEGER, waiter TEXT, owner TEXT, ttl, identity, metadata,
    queue, again, keep, token, value, expected,
    now, microseconds,  -- the monotonic clock and the wall clock
    reply  -- JSON
);

-- The locks that a request asks for and that are taken, by anyone.
CREATE TEMP VIEW taken AS
    SELECT requests.id AS request, locks.*
    FROM requests JOIN locks ON locks.name = requests.name AND permit BETWEEN low AND high;

-- The waiters that ask for the same locks as a request.
CREATE TEMP VIEW rivals AS
    SELECT requests.id AS request, waiters.* FROM requests JOIN waiters USING (name, low, high);

-- This runs first, so the other triggers see only rows that have not expired.
CREATE TEMP TRIGGER expire BEFORE INSERT ON requests BEGIN
    DELETE FROM locks WHERE expires <= NEW.now;
    DELETE FROM waiters WHERE expires <= NEW.now;
    DELETE FROM waiters WHERE reserved AND expires > NEW.now + 60;  -- from before a reboot, which restarts the clock
END;

-- A subroutine that reserves the free permits for the first waiters. A dead waiter delays the others by 0.5 s.
CREATE TEMP VIEW reserve (request, permits, now) AS SELECT NULL, NULL, NULL;
CREATE TEMP TRIGGER reserve INSTEAD OF INSERT ON reserve BEGIN
    UPDATE waiters SET reserved = 1, expires = NEW.now + 0.5
    WHERE NOT reserved AND position IN (
        SELECT position FROM rivals WHERE request = NEW.request ORDER BY reserved DESC, position
        LIMIT NEW.permits - (SELECT count(*) FROM taken WHERE request = NEW.request)
    );
END;

-- Replies [true, token, permit], or [false, when to ask again, the identity of the holder].
CREATE TEMP TRIGGER acquire AFTER INSERT ON requests WHEN NEW.action = 'acquire' BEGIN
    -- The reply to an earlier attempt of this claim may have come too late.
    UPDATE locks SET expires = NEW.now + NEW.ttl
    WHERE name = NEW.name AND permit BETWEEN NEW.low AND NEW.high AND owner = NEW.owner;

    -- A live waiter asks at least once per ttl, which keeps its place.
    INSERT INTO waiters (name, low, high, waiter, identity, expires)
    SELECT NEW.name, NEW.low, NEW.high, NEW.waiter, NEW.identity, NEW.now + 1.25 * NEW.ttl + 1 WHERE NEW.queue
    ON CONFLICT (name, low, high, waiter) DO UPDATE SET identity = excluded.identity, expires = excluded.expires
    WHERE NOT reserved;

    -- A lock that has expired also goes to the first waiter. But a single attempt doesn't yield to one that may be dead.
    INSERT INTO reserve SELECT NEW.id, NEW.high - NEW.low + 1, NEW.now WHERE NEW.queue;

    -- Take the lowest free permit, unless all are reserved for others. The wall clock keeps tokens rising if the file
    -- is deleted.
    INSERT INTO locks (name, permit, owner, identity, metadata, since, token, ttl, expires)
    SELECT
        NEW.name, permit, NEW.owner, NEW.identity, NEW.metadata, NEW.microseconds,
        max(NEW.microseconds, ifnull((SELECT token FROM last_token), 0) + 1), NEW.ttl, NEW.now + NEW.ttl
    FROM (SELECT NEW.low AS permit UNION SELECT permit + 1 FROM taken WHERE request = NEW.id) AS candidate
    WHERE NOT EXISTS (SELECT 1 FROM locks WHERE name = NEW.name AND permit = candidate.permit)
        AND NOT EXISTS (SELECT 1 FROM taken WHERE request = NEW.id AND owner = NEW.owner)
        AND NEW.high - NEW.low + 1 > (SELECT count(*) FROM taken WHERE request = NEW.id)
            + (SELECT count(*) FROM rivals WHERE request = NEW.id AND reserved AND waiter != NEW.waiter)
    ORDER BY permit LIMIT 1;

    DELETE FROM waiters
    WHERE (name, low, high, waiter) = (NEW.name, NEW.low, NEW.high, NEW.waiter)
        AND EXISTS (SELECT 1 FROM taken WHERE request = NEW.id AND owner = NEW.owner);

    UPDATE requests SET reply = coalesce(
        (SELECT json_array(json('true'), token, permit) FROM taken WHERE request = NEW.id AND owner = NEW.owner),
        (SELECT json_array(json('false'), expires, identity) FROM taken WHERE request = NEW.id ORDER BY expires),
        (SELECT json_array(json('false'), min(expires), NULL) FROM rivals WHERE request = NEW.id AND reserved)
    ) WHERE id = NEW.id;
END;

CREATE TEMP TRIGGER remember_token AFTER INSERT ON main.locks BEGIN
    REPLACE INTO last_token VALUES (1, NEW.token);
END;

-- Replies 1 if the claim holds the lock.
CREATE TEMP TRIGGER renew AFTER INSERT ON requests WHEN NEW.action = 'renew' BEGIN
    UPDATE locks SET expires = NEW.now + NEW.ttl
    WHERE name = NEW.name AND permit BETWEEN NEW.low AND NEW.high AND owner = NEW.owner;
    UPDATE requests SET reply = changes() WHERE id = NEW.id;
END;

-- Replies 1 if the claim held the lock.
CREATE TEMP TRIGGER release AFTER INSERT ON requests WHEN NEW.action = 'release' BEGIN
    UPDATE locks SET released = 1, expires = NEW.now + NEW.keep
    WHERE name = NEW.name AND permit BETWEEN NEW.low AND NEW.high AND owner = NEW.owner;
    UPDATE requests SET reply = changes() WHERE id = NEW.id;
    DELETE FROM locks WHERE expires <= NEW.now;

    DELETE FROM waiters
    WHERE (name, low, high, waiter) = (NEW.name, NEW.low, NEW.high, NEW.waiter) AND NOT NEW.again;

    -- If another claim of the same waiter follows at once, it keeps the turn.
    REPLACE INTO waiters (name, low, high, waiter, identity, expires, reserved)
    SELECT NEW.name, NEW.low, NEW.high, NEW.waiter, NEW.identity, NEW.now + 0.5, 1
    WHERE NEW.again AND NEW.keep = 0 AND (SELECT reply FROM requests WHERE id = NEW.id);

    INSERT INTO reserve VALUES (NEW.id, NEW.high - NEW.low + 1, NEW.now);
END;

-- Replies 1 if the holder had the token. Waiters see in their next poll that the lock is free.
CREATE TEMP TRIGGER force_release AFTER INSERT ON requests WHEN NEW.action = 'force_release' BEGIN
    DELETE FROM locks WHERE name = NEW.name AND permit = NEW.low AND token = NEW.token;
    UPDATE requests SET reply = changes() WHERE id = NEW.id;
END;

-- Replies 1 if the record was written.
CREATE TEMP TRIGGER write_record AFTER INSERT ON requests WHEN NEW.action = 'write_record' BEGIN
    REPLACE INTO records SELECT NEW.name, NEW.value
    WHERE (SELECT value FROM records WHERE name = NEW.name) IS NEW.expected;
    UPDATE requests SET reply = changes() WHERE id = NEW.id;
END;
