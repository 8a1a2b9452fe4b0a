/* The choice of one voter set by Paxos: of the successor of a set (V2, V3, V8), or with -DFOUNDING of
 * the first one (V9). README.md says what is left out, and where the code has each step.
 *
 *   -DSERVERS=n     the voters of the present set, or the founders
 *   -DPROPOSERS=n   attempts to have a set chosen
 *   -DWITNESS       fails as soon as a set is chosen with the vote of a new disk
 *
 * Proposer n has the proposal number n and a set of its own, which is also called n. Its requests
 * stay in the network for ever, so they may be lost, late, repeated and out of order. A vote is
 * counted as it is sent: if it came later, the proposer could only wait longer.
 */
#include "common.pml"

#ifndef FOUNDING
#define FOUNDING false
#endif
#ifndef WITNESS
#define WITNESS false
#endif

mtype = {
    PROMISE, ADOPTION, REFUSAL, VOTE_FROM_DISK, SILENCE_AFTER_CHOICE, DISK_ID, ALL_NAMES,
    A7, A7_ABSENT_FOUNDERS, A8
};

/* The properties. */
bool one_set_is_chosen, one_founding_takes_effect, no_new_disk_decides;

#define NONE 0
#define ALL (ONLY(SERVERS) - 1)
#define IS_MAJORITY(group) (2 * SIZE(group) > SERVERS)

typedef VoterState {
    byte learned;   /* the chosen set, once this server knows it */
    byte promised;  /* a proposal number */
    byte accepted   /* a proposal number; its set is that proposer's `proposed` */
};
VoterState state[SERVERS];   /* in memory */
VoterState stored[SERVERS];  /* on the disk */
byte new_disks;              /* the servers that no longer have the disk that the present set names */

typedef Proposer {
    byte proposed;     /* the set that it asks to accept; NONE in phase 1 */
    byte highest;      /* the highest accepted proposal that was reported in phase 1 */
    byte agreed;       /* the servers that have agreed in this phase */
    byte agreed_disks; /* those of them that did so from the disk that the present set names */
    bool is_chosen
};
Proposer proposer[PROPOSERS + 1];

byte outcome;  /* the first set that was chosen, or the first founding that took effect */
hidden byte i, members;

inline copy(to, from) {
    to.learned = from.learned;
    to.promised = from.promised;
    to.accepted = from.accepted
}

inline clear(it) {
    it.learned = NONE;
    it.promised = NONE;
    it.accepted = NONE
}

#define IS_STORED(s) (state[s].learned == stored[s].learned && state[s].promised == stored[s].promised \
                      && state[s].accepted == stored[s].accepted)

/* ---- Acceptors ---- */

/* A server that knows the outcome has cleared its acceptor, and has left this instance of Paxos. */
#define TAKES_PART(s) (state[s].learned == NONE || !ON(SILENCE_AFTER_CHOICE))

inline begin_write(s) {
    if
    :: !MAY_RESTART -> copy(stored[s], state[s])
    :: else
    fi
}

inline on_prepare(s, number) {
    state[s].promised = MAX(state[s].promised, number);
    printf("server %d gets Prepare %d\n", s + 1, number);
    begin_write(s)
}

inline on_accept(s, number) {
    if
    :: number >= state[s].promised || !ON(PROMISE) ->
        state[s].promised = MAX(state[s].promised, number);
        state[s].accepted = number;
        printf("server %d accepts set %d in proposal %d\n", s + 1, proposer[number].proposed, number);
        begin_write(s)
    :: else
    fi
}

inline change_source(s, set) {
    clear(state[s]);
    state[s].learned = set;
    printf("server %d learns that set %d is chosen\n", s + 1, set)
}

/* Sets `members` to the servers that have this set on their disks. */
inline find_members(set) {
    members = 0;
    for (i : 0 .. SERVERS - 1) {
        members = members | (stored[i].learned == set -> ONLY(i) : 0)
    }
}

/* Founders count by name, so with a lost disk a second founding can be chosen. But only one takes
 * effect, which means that a majority stores it. */
inline on_written(s) {
    copy(stored[s], state[s]);
    printf("server %d writes its state\n", s + 1);
    find_members(stored[s].learned);
    if
    :: FOUNDING && stored[s].learned != NONE && IS_MAJORITY(members) ->
        check(one_founding_takes_effect, outcome == NONE || outcome == stored[s].learned);
        outcome = stored[s].learned
    :: else
    fi
}

/* Assumption A7: no majority is without its disks. Once a founding is in effect, a founder that has
 * not stored it is as good as one without its disk. */
#define A7_COUNTS_ABSENT (FOUNDING && ON(A7_ABSENT_FOUNDERS))
#define A7_ALLOWS_LOSS(s) (A7_COUNTS_ABSENT -> outcome == NONE || !IS_MAJORITY(ALL & ~members | ONLY(s)) \
                                            : !IS_MAJORITY(new_disks | ONLY(s)))

inline lose_disk(s) {
    find_members(outcome);
    if
    :: A7_ALLOWS_LOSS(s) || !ON(A7) ->
        losses++;
        clear(state[s]);
        clear(stored[s]);
        /* Without A8, it has gone back to a snapshot, which has the same disk id. */
        new_disks = new_disks | (ON(A8) -> ONLY(s) : 0);
        printf("server %d loses its disk\n", s + 1)
    :: else
    fi
}

active [SERVERS] proctype server() {
#define me _pid
    do
    :: d_step { !IS_STORED(me) -> on_written(me) }
    :: d_step {
        MAY_RESTART && !IS_STORED(me) ->
        restarts++;
        copy(state[me], stored[me]);
        printf("server %d restarts\n", me + 1)
    }
    :: d_step { losses < LOSSES -> lose_disk(me) }
    od
#undef me
}

/* ---- Proposers ---- */

#define BY_NAME (FOUNDING || !ON(DISK_ID))
#define IS_QUORUM(it) (BY_NAME -> IS_MAJORITY(it.agreed) \
                               : IS_MAJORITY(it.agreed_disks) || ON(ALL_NAMES) && it.agreed == ALL)

/* An acceptor has one answer to everything: its whole state, once that is on its disk. */
#define MAY_VOTE(s) (TAKES_PART(s) && (IS_STORED(s) || !ON(VOTE_FROM_DISK)))

/* A vote that does not agree is a refusal. It ends the attempt, which here just takes no more steps. */
#define AGREES(s, number) (proposer[number].proposed == NONE -> state[s].promised == number \
    : state[s].accepted == number || !ON(REFUSAL) && state[s].promised >= number)

inline on_vote(s, number) {
    proposer[number].agreed = proposer[number].agreed | ONLY(s);
    proposer[number].agreed_disks = proposer[number].agreed_disks | ONLY(s) & ~new_disks;
    if
    :: proposer[number].proposed == NONE ->
        proposer[number].highest = MAX(proposer[number].highest, state[s].accepted)
    :: else
    fi;
    printf("proposer %d counts the vote of server %d\n", number, s + 1)
}

inline end_phase(it) {
    it.highest = NONE;
    it.agreed = 0;
    it.agreed_disks = 0
}

/* A set that may have been chosen comes before `own`. */
inline propose(number, own) {
    if
    :: proposer[number].highest != NONE && ON(ADOPTION) ->
        proposer[number].proposed = proposer[proposer[number].highest].proposed
    :: else -> proposer[number].proposed = own
    fi;
    end_phase(proposer[number]);
    printf("proposer %d proposes set %d\n", number, proposer[number].proposed)
}

inline choose(it) {
    printf("set %d is chosen\n", it.proposed);
    check(no_new_disk_decides, !WITNESS || IS_MAJORITY(it.agreed_disks));
    if
    :: !FOUNDING ->
        check(one_set_is_chosen, outcome == NONE || outcome == it.proposed);
        outcome = it.proposed
    :: else
    fi;
    it.is_chosen = true;
    end_phase(it)
}

/* Everything that can happen between one proposer and one server. */
active [PROPOSERS * SERVERS] proctype link() {
#define number (_pid / SERVERS) /* from 1, as the servers have the first process ids */
#define peer (_pid % SERVERS)
#define attempt proposer[number]
    do
    :: d_step { TAKES_PART(peer) && state[peer].promised < number -> on_prepare(peer, number) }
    :: d_step { TAKES_PART(peer) && attempt.proposed != NONE -> on_accept(peer, number) }
    :: d_step { !attempt.is_chosen && MAY_VOTE(peer) && AGREES(peer, number) -> on_vote(peer, number) }
    :: d_step { attempt.proposed == NONE && IS_QUORUM(attempt) -> propose(number, number) }
    /* The proposer runs on this server, has no set of its own, and sees through the one it has accepted. */
    :: d_step {
        attempt.proposed == NONE && state[peer].accepted != NONE && IS_QUORUM(attempt) ->
        propose(number, proposer[state[peer].accepted].proposed)
    }
    :: d_step { attempt.proposed != NONE && IS_QUORUM(attempt) -> choose(attempt) }
    :: d_step { attempt.is_chosen && state[peer].learned == NONE -> change_source(peer, attempt.proposed) }
    od
}
