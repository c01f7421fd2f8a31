-- The tables of SqliteStore. `expires` is in seconds on the machine's monotonic clock.

-- The lock "stock" has permit -1. Permit 2 of the semaphore "api" is the same row as the lock "api#2".
CREATE TABLE IF NOT EXISTS locks (
    name     TEXT NOT NULL,
    permit   INTEGER NOT NULL,
    owner    TEXT NOT NULL,
    identity TEXT NOT NULL,
    metadata TEXT,
    token    INTEGER NOT NULL,
    since    INTEGER NOT NULL,  -- when the lock was acquired, in microseconds on the wall clock; only for display
    ttl      REAL NOT NULL,
    expires  REAL NOT NULL,
    released INTEGER NOT NULL DEFAULT 0,  -- the holder has released the lock, but `min_hold` hasn't passed yet
    PRIMARY KEY (name, permit)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS locks_by_expiry ON locks (expires);

-- Each waiter is waiting for any permit from `low` to `high`. The queue affects only fairness, never safety.
CREATE TABLE IF NOT EXISTS waiters (
    position INTEGER PRIMARY KEY,
    name     TEXT NOT NULL,
    low      INTEGER NOT NULL,
    high     INTEGER NOT NULL,
    waiter   TEXT NOT NULL,
    identity TEXT NOT NULL,
    expires  REAL NOT NULL,
    reserved INTEGER NOT NULL DEFAULT 0,  -- a free permit is reserved for this waiter until this row expires
    UNIQUE (name, low, high, waiter)
);
CREATE INDEX IF NOT EXISTS waiters_by_expiry ON waiters (expires);

-- A single counter for all names, so that tokens keep increasing after the row of a lock has been deleted.
CREATE TABLE IF NOT EXISTS last_token (id INTEGER PRIMARY KEY, token INTEGER NOT NULL);

CREATE TABLE IF NOT EXISTS records (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
