/*
 * A lock on one Redis server, with expiry, pauses, reservations and a fence.
 *
 * It follows acquire.lua, renew.lua, release.lua and DELEX. Time passes in ticks, between any two steps of a claim, so
 * a claim may be paused anywhere and for any time. The network may lose, repeat or indefinitely delay a request.
 *
 * Properties:
 *   one_holder       Two claims never have a valid term at the same time.
 *   writes_in_order  The resource never accepts a write of an earlier term after one of a later term.
 *
 * Each WITHOUT_ macro removes one rule of the design. test_models.py checks that a property then fails.
 */

#define CLAIMS 3     /* acquisitions, each with its own owner value */
#define WAITERS 2    /* processes; claims 0 and 2 belong to the same one, so they share their place in the queue */
#define TTL 2        /* ticks */
#define GRANTS 3     /* the maximum number of new grants */

#define FREE 255
#define waiter(claim) (claim % WAITERS)
#define reserved_for(claim) (CLAIMS + waiter(claim))

/* The server */
byte lock = FREE;    /* a claim, or a reservation */
byte expires_in;
byte last_token;
bool queued[WAITERS];

/* The claims */
bool acquire_sent[CLAIMS], release_sent[CLAIMS];
byte attempt_left[CLAIMS];  /* ticks for which the request in flight would make the term valid */
byte term_left[CLAIMS];     /* ticks until the deadline of the term */

/* The resource */
byte fence;

/* Only for the properties */
byte terms_begun, latest_writer;  /* terms are numbered in the order in which they begin */
bool one_holder = true, writes_in_order = true;

inline reserve_for_first_waiter() {
    if  /* the order of the queue matters only for fairness, so any waiter may be first */
    :: queued[0] -> queued[0] = false; lock = reserved_for(0); expires_in = 1
    :: queued[1] -> queued[1] = false; lock = reserved_for(1); expires_in = 1
    :: else
    fi
}

inline serve_acquire(claim) {
    if
    :: lock == FREE -> reserve_for_first_waiter()
    :: true  /* an acquisition with wait=0 bypasses the queue */
    fi;
    if
    :: lock == claim -> expires_in = TTL  /* the reply to an earlier attempt was lost */
    :: (lock == FREE || lock == reserved_for(claim)) && last_token < GRANTS ->
        lock = claim; expires_in = TTL; last_token++; queued[waiter(claim)] = false
    :: else -> queued[waiter(claim)] = true
    fi
}

inline serve_release(claim) {
    queued[waiter(claim)] = false;
    if
#ifdef WITHOUT_COMPARE_AND_DELETE
    :: true ->
#else
    :: lock == claim || lock == reserved_for(claim) || lock == FREE ->
#endif
        lock = FREE; expires_in = 0; reserve_for_first_waiter()
    :: else
    fi
}

/* DELEX or its fallback. It ignores the queue, and a reservation never equals the value of a claim. */
inline serve_delete(claim) {
    if
    :: lock == claim -> lock = FREE; expires_in = 0
    :: else
    fi
}

inline confirm() {
#ifdef WITHOUT_COUNTING_FROM_THE_SEND
    term_left[me] = TTL;
#else
    term_left[me] = attempt_left[me];
#endif
    attempt_left[me] = 0;
    one_holder = (term_left[0] > 0) + (term_left[1] > 0) + (term_left[2] > 0) <= 1;
    assert(one_holder)
}

inline write() {
    if
#ifndef WITHOUT_THE_FENCE
    :: token < fence  /* StaleToken */
#endif
    :: else ->
        writes_in_order = term >= latest_writer;
        assert(writes_in_order);
        fence = token; latest_writer = term
    fi
}

active [CLAIMS] proctype claimant() {
    byte me = _pid, token, term;

acquire:
    atomic { acquire_sent[me] = true; attempt_left[me] = TTL; token = 0 };
    atomic { serve_acquire(me); token = (lock == me -> last_token : 0) };
    if
    :: atomic { token && attempt_left[me] -> confirm(); terms_begun++; term = terms_begun }
    :: goto acquire  /* the lock is held, or the reply was lost or late */
    :: goto release  /* the caller gives up, or is cancelled */
    fi;

    do
    :: term_left[me] ->  /* term.check() passes, but the process may be paused before it writes */
        atomic { write() }
    :: atomic { term_left[me] -> attempt_left[me] = TTL };  /* a renewal */
        if
        :: atomic { lock == me -> expires_in = TTL };
            atomic { if :: term_left[me] -> confirm() :: attempt_left[me] = 0 fi }
        :: attempt_left[me] = 0
        fi
    :: break
    od;

release:
    atomic { term_left[me] = 0; attempt_left[me] = 0; token = 0; term = 0; release_sent[me] = true }
}

/* Any request that was ever sent may arrive now, when no client is waiting for its reply. */
active proctype network() {
    byte claim;
end:
    do
    :: atomic {
        select(claim : 0 .. 2);
        if
        :: acquire_sent[claim] -> serve_acquire(claim)
        :: release_sent[claim] -> serve_release(claim)
        :: release_sent[claim] -> serve_delete(claim)
        :: lock == claim -> expires_in = TTL
        :: else
        fi;
        claim = 0
    }
    od
}

#define count_down(timer) timer = (timer > 0 -> timer - 1 : 0)

active proctype time() {
    byte claim;
end:
    do
    :: d_step {
        count_down(expires_in);
        lock = (expires_in > 0 -> lock : FREE);
        for (claim : 0 .. CLAIMS - 1) {
            count_down(attempt_left[claim]);
            count_down(term_left[claim])
        };
        claim = 0
    }
    od
}
