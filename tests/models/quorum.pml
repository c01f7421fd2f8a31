/*
 * The rounds of QuorumStore, on three servers.
 *
 * It follows quorum_vote.lua, quorum_confirm.lua and quorum_release.lua. The network may lose a request, delay it without
 * limit, or repeat it. Any server may lose its data at any moment, and one server's clock is ahead.
 *
 * This model has no ticks. It relies on the result of lock.pml: a vote outlasts the deadline of the round that requested
 * it. A vote may therefore expire at any moment, unless it is `promised` to a round whose deadline hasn't passed.
 *
 * Properties:
 *   one_holder   Two claims never have a valid term at the same time.
 *   tokens_rise  As long as no data was lost, each term has a higher token than the one before it.
 *
 * Each WITHOUT_ macro removes one rule of the design. test_models.py checks that a property then fails.
 */

#define SERVERS 3
#define MAJORITY 2
#define CLAIMS 2
#define rounds(claim) (claim == 0 -> 2 : 1)

#define FREE 255
#define max(a, b) ((a) > (b) -> (a) : (b))
#define clock(server) (server == 0 -> 10 : 0)
#define mask(server) (1 << server)
#define count(servers) ((servers & 1) + (servers >> 1 & 1) + (servers >> 2 & 1))
#define is_promised(server) ((promised[0] | promised[1]) & mask(server))

/* The servers */
byte lock[SERVERS] = FREE;
byte ballot_round[SERVERS], highest[SERVERS];
bool abstains[SERVERS];

/* The claims */
byte round[CLAIMS];      /* the latest round that has begun */
byte withdrawn[CLAIMS];  /* the latest round for which a release was sent */
byte promised[CLAIMS];   /* the servers that have voted for the current round, until its deadline */
bool in_time[CLAIMS];    /* the deadline of the current round hasn't passed */
bool valid[CLAIMS];

/* Only for the properties */
byte last_token;
bool data_lost, one_holder = true, tokens_rise = true;

#define would_vote(server, claim) (!abstains[server] && (lock[server] == FREE || lock[server] == claim))

inline vote(server, claim, number) {
    ballot_round[server] = (lock[server] == claim -> max(number, ballot_round[server]) : number);
    lock[server] = claim
}

inline free(server) {
    lock[server] = FREE; ballot_round[server] = 0
}

inline pass_deadline(claim) {
    in_time[claim] = false; valid[claim] = false; promised[claim] = 0
}

inline ask_for_vote(server) {
    !(agreed & mask(server)) && would_vote(server, me) ->
    vote(server, me, round[me]);
    agreed = agreed | mask(server);
    promised[me] = (in_time[me] -> agreed : 0);
    token = (data_lost -> 0 : max(token, max(clock(server), highest[server]) + 1))
}

inline ask_for_confirmation(server) {
    !(agreed & mask(server)) ->
    highest[server] = (data_lost -> 0 : max(highest[server], token));
    if
    :: lock[server] == me -> ballot_round[server] = max(ballot_round[server], round[me]); agreed = agreed | mask(server)
    :: else
    fi
}

inline begin_term() {
    valid[me] = true;
    one_holder = !valid[1 - me];
    assert(one_holder);
    tokens_rise = token > last_token || data_lost;
    assert(tokens_rise);
    last_token = (data_lost -> 0 : token); agreed = 0; token = 0
}

inline withdraw() {
    pass_deadline(me); withdrawn[me] = round[me]; agreed = 0; token = 0
}

active [CLAIMS] proctype claimant() {
    byte me = _pid, agreed, token;

end_of_rounds:
    atomic { round[me] < rounds(me) -> round[me]++; in_time[me] = true };
    do
    :: d_step { ask_for_vote(0) }
    :: d_step { ask_for_vote(1) }
    :: d_step { ask_for_vote(2) }
    :: atomic { count(agreed) >= MAJORITY -> agreed = 0; break }
    :: atomic { withdraw(); goto end_of_rounds }
    od;
    do
    :: d_step { ask_for_confirmation(0) }
    :: d_step { ask_for_confirmation(1) }
    :: d_step { ask_for_confirmation(2) }
#ifdef WITHOUT_CONFIRMATION
    :: atomic { in_time[me] -> begin_term(); break }
#else
    :: atomic { in_time[me] && count(agreed) >= MAJORITY -> begin_term(); break }
#endif
    :: atomic { withdraw(); goto end_of_rounds }
    od;
    atomic { withdraw() }  /* the release at the end of the term */
}

active proctype deadlines() {
end:
    do
    :: d_step { in_time[0] -> pass_deadline(0) }
    :: d_step { in_time[1] -> pass_deadline(1) }
    od
}

inline late_vote(claim, number) {
    number <= round[claim] && would_vote(me, claim) -> vote(me, claim, number)
}

/* What happens at a server while no claim is waiting for its reply. */
active [SERVERS] proctype redis() {
    byte me = _pid - CLAIMS - 1;
end:
    do
    :: d_step { late_vote(0, 1) }
    :: d_step { late_vote(0, 2) }
    :: d_step { late_vote(1, 1) }
#ifdef WITHOUT_ROUND_NUMBERS
    :: d_step { lock[me] != FREE && withdrawn[lock[me]] > 0 -> free(me) }  /* a release, which may be late */
#else
    :: d_step { lock[me] != FREE && withdrawn[lock[me]] >= ballot_round[me] -> free(me) }
#endif
    :: d_step { (lock[me] != FREE || abstains[me]) && !is_promised(me) -> free(me); abstains[me] = false }  /* a ttl ends */
    :: d_step {  /* a restart without data; from now on, tokens are ignored */
        free(me); data_lost = true; highest[0] = 0; highest[1] = 0; highest[2] = 0; last_token = 0;
#ifndef WITHOUT_ABSTENTION
        abstains[me] = true
#endif
    }
    od
}
