-- The schema of version 0.2, which must keep working beside the current one. Don't edit this file.

CREATE SCHEMA IF NOT EXISTS {schema};

-- Until it expires, a row is either held by an owner or reserved for a waiter.
CREATE TABLE IF NOT EXISTS {schema}.locks (
    name         text PRIMARY KEY,
    expires      timestamptz NOT NULL DEFAULT '-infinity',
    owner        bytea,  -- SHA-256 of the owner value
    token        bigint,
    identity     text,
    metadata     text,
    reserved_for text,
    waiters      text[] NOT NULL DEFAULT ARRAY[]::text[]
);

CREATE TABLE IF NOT EXISTS {schema}.records (name text PRIMARY KEY, value text NOT NULL);

-- One sequence for all names, so that tokens outlive rows. With a cache, sessions would draw them out of order.
CREATE SEQUENCE IF NOT EXISTS {schema}.tokens CACHE 1;

-- These settings last for one transaction, since a pooler may share the session with others.
CREATE OR REPLACE FUNCTION {schema}.begin_write(_timeout float8) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- Give up before the client does, so that nothing is written behind its back.
    PERFORM set_config('lock_timeout', ceil(_timeout * 800)::text, true);
    IF current_setting('synchronous_commit') = 'off' THEN  -- a crash would forget a confirmed lock
        SET LOCAL synchronous_commit = on;
    END IF;
END $$;

-- A failover may lose the last tokens. So the sequence stays within a second of the time in microseconds, and above
-- what the client has seen. Each jump is at least a million, which clears the numbers that others draw meanwhile.
CREATE OR REPLACE FUNCTION {schema}.next_token(_seen bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    _floor bigint := greatest(_seen, (extract(epoch FROM clock_timestamp()) - 1) * 1000000);
    _token bigint := nextval('{schema}.tokens');
BEGIN
    IF _token > _floor THEN
        RETURN _token;
    END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended('{schema}.tokens', 0));
    IF (SELECT last_value FROM {schema}.tokens) <= _floor THEN
        PERFORM setval('{schema}.tokens', _floor + 1000000);
        -- We get here at most once a second: a good time to delete the rows that nobody has released.
        DELETE FROM {schema}.locks WHERE name IN (
            SELECT name FROM {schema}.locks WHERE expires < now() - interval '1 minute'
            LIMIT 10000 FOR UPDATE SKIP LOCKED
        );
    END IF;
    RETURN nextval('{schema}.tokens');
END $$;

CREATE OR REPLACE FUNCTION {schema}.is_taken(_lock {schema}.locks, _owner bytea, _waiter text)
RETURNS boolean LANGUAGE sql AS $$
    SELECT _lock.expires > clock_timestamp() AND coalesce(_lock.owner <> _owner, _lock.reserved_for <> _waiter)
$$;

-- Returns the token in `granted`, or else who has the name and for how long.
CREATE OR REPLACE FUNCTION {schema}.acquire(
    _name text, _owner bytea, _ttl float8, _identity text, _metadata text, _waiter text, _queue boolean,
    _seen bigint, _timeout float8, OUT granted bigint, OUT holder text, OUT remaining float8
) LANGUAGE plpgsql AS $$
DECLARE
    _lock {schema}.locks;
BEGIN
    SELECT * INTO _lock FROM {schema}.locks WHERE name = _name;
    IF NOT FOUND OR NOT {schema}.is_taken(_lock, _owner, _waiter) OR (_queue AND _waiter <> ALL (_lock.waiters)) THEN
        -- There is something to write. Lock the row, and look again.
        PERFORM {schema}.begin_write(_timeout);
        INSERT INTO {schema}.locks (name) VALUES (_name) ON CONFLICT (name) DO UPDATE SET name = _name
            RETURNING * INTO _lock;
        IF NOT {schema}.is_taken(_lock, _owner, _waiter) THEN
            UPDATE {schema}.locks
                SET expires = clock_timestamp() + make_interval(secs => _ttl), owner = _owner, identity = _identity,
                    metadata = _metadata, reserved_for = NULL, waiters = array_remove(waiters, _waiter)
                WHERE name = _name;
            -- Drawn only now that the name is ours: an earlier token could be below that of a holder in between.
            -- The row must be live by then, since next_token() deletes expired ones.
            granted := CASE WHEN _lock.owner = _owner THEN _lock.token ELSE {schema}.next_token(_seen) END;
            UPDATE {schema}.locks SET token = granted WHERE name = _name;
            IF _metadata IS NOT NULL THEN
                PERFORM pg_notify('{channel}', 'lock:' || _name);
            END IF;
            RETURN;
        END IF;
        UPDATE {schema}.locks SET waiters = waiters || _waiter
            WHERE name = _name AND _queue AND _waiter <> ALL (waiters);
    END IF;
    holder := _lock.identity;
    remaining := greatest(0, extract(epoch FROM _lock.expires - clock_timestamp()));
END $$;

CREATE OR REPLACE FUNCTION {schema}.renew(_name text, _owner bytea, _ttl float8, _timeout float8)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM {schema}.begin_write(_timeout);
    UPDATE {schema}.locks SET expires = clock_timestamp() + make_interval(secs => _ttl)
        WHERE name = _name AND owner = _owner AND expires > clock_timestamp();
    RETURN FOUND;
END $$;

CREATE OR REPLACE FUNCTION {schema}.release(
    _name text, _owner bytea, _waiter text, _again boolean, _keep float8, _timeout float8
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    _lock {schema}.locks;
    _held boolean;
    _next text;
BEGIN
    PERFORM {schema}.begin_write(_timeout);
    UPDATE {schema}.locks SET waiters = CASE WHEN _again THEN waiters ELSE array_remove(waiters, _waiter) END
        WHERE name = _name RETURNING * INTO _lock;
    IF NOT FOUND OR {schema}.is_taken(_lock, _owner, _waiter) THEN
        RETURN false;
    END IF;
    _held := _lock.owner IS NOT DISTINCT FROM _owner AND _lock.expires > clock_timestamp();
    IF _held AND _keep > 0 THEN
        UPDATE {schema}.locks SET expires = clock_timestamp() + make_interval(secs => _keep) WHERE name = _name;
    ELSIF cardinality(_lock.waiters) = 0 THEN
        DELETE FROM {schema}.locks WHERE name = _name;
    ELSE
        _next := CASE WHEN _again THEN _waiter ELSE _lock.waiters[1] END;
        UPDATE {schema}.locks
            SET expires = clock_timestamp() + interval '1 second', owner = NULL, identity = NULL,
                reserved_for = _next, waiters = array_remove(waiters, _next)
            WHERE name = _name;
    END IF;
    -- Transactions that notify commit one at a time, so don't wait for the disk. A lost release costs only a ttl.
    SET LOCAL synchronous_commit = off;
    PERFORM pg_notify('{channel}', 'lock:' || _name);
    RETURN _held;
END $$;

CREATE OR REPLACE FUNCTION {schema}.write_record(_name text, _value text, _expected text, _timeout float8)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM {schema}.begin_write(_timeout);
    IF _expected IS NULL THEN
        INSERT INTO {schema}.records VALUES (_name, _value) ON CONFLICT DO NOTHING;
    ELSE
        UPDATE {schema}.records SET value = _value WHERE name = _name AND value = _expected;
    END IF;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    PERFORM pg_notify('{channel}', 'record:' || _name);
    RETURN true;
END $$;
