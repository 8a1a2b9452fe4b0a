/* An item's time to stop (R15), with three voters that restart, and edits of that time. leases.pml has
 * the changes of the voters.
 *
 *   -DEDITS=n   how often the time changes between 0 and STOP ticks
 *   -DSTOPPING  an operator stops the item (R18)
 *
 * Each server adopts an edit at any later time, or never. A claim and its grant are one step.
 */
#include "common.pml"

#ifndef EDITS
#define EDITS 0
#endif
#define LEASE 1
#define STOP 1
#define VOTERS 3
#define CLAIMANTS 2

mtype = { LONGER_PROMISE, STOP_QUARANTINE, STORED_STOP, ONLY_HOLDERS, NEW_GRANTS, FORMER_STOP, KEEP_PROMISE,
    NO_NEW_HOLDER, ANSWER_WAITS };

bool one_service, stays_stopped;

/* All times are the number of ticks that are left. */
#define COUNT_DOWN(time) time = time - (time > 0)

hidden byte i, j, granted;
byte edits;
bool is_stop_confirmed;

typedef Voter {
    byte promised_to;
    byte promise;       /* time */
    byte stop;          /* that of the promise */
    byte stored;        /* time: for which its disk names the longest promise */
    byte quarantine;    /* time */
    bit is_stopped;     /* its config says so */
    byte answer;        /* time: for which its answer counts that the item has no holder */
    byte forgotten      /* time: until the promises of its earlier runs have ended, with their stop */
};
Voter voter[VOTERS];

typedef Claimant {
    byte named = STOP;   /* the time that its claims name */
    byte before;         /* the time on which `kept` can rely */
    byte kept;           /* time: its deadline at the last edit */
    byte grant[VOTERS];  /* time */
    byte deadline;       /* time */
    byte runs            /* time: for which its service may run */
};
Claimant claimant[CLAIMANTS];

inline update_deadline(c) {
    granted = (claimant[c].grant[0] > 0) + (claimant[c].grant[1] > 0) + (claimant[c].grant[2] > 0);
    claimant[c].deadline = MAX(claimant[c].kept, (2 * granted > VOTERS -> LEASE : 0));
    j = (2 * granted > VOTERS || !ON(FORMER_STOP) -> claimant[c].named : MIN(claimant[c].before, claimant[c].named));
    /* A stop that has begun keeps its time. */
    claimant[c].runs = MAX(claimant[c].runs, (claimant[c].deadline > 0 -> claimant[c].deadline + j : 0));
    check(one_service, claimant[0].runs == 0 || claimant[1].runs == 0);
    check(stays_stopped, !is_stop_confirmed || claimant[c].runs == 0)
}

#define IS_PROMISED(v, c) (voter[v].promise > 0 && voter[v].promised_to == c)
#define IS_HELD(c) (claimant[c].deadline > 0 || !ON(ONLY_HOLDERS))
#define MAY_CLAIM(c, v) (voter[v].quarantine == 0 \
    && (IS_PROMISED(v, c) || voter[v].promise == 0 && (voter[v].forgotten == 0 || IS_HELD(c)) && !IS_REFUSED_FOR_STOP(c, v)))
#define IS_REFUSED_FOR_STOP(c, v) (ON(NO_NEW_HOLDER) && voter[v].is_stopped \
    && !(claimant[c].deadline > 0 && voter[v].forgotten > 0))
#define MAY_ANSWER(v) (voter[v].is_stopped && voter[v].promise == 0 && voter[v].quarantine == 0 \
    && (voter[v].forgotten == 0 || !ON(ANSWER_WAITS)))

inline extend(c, v) {
    j = LEASE + (ON(LONGER_PROMISE) -> voter[v].stop : 0);
    voter[v].promise = (ON(KEEP_PROMISE) -> MAX(voter[v].promise, j) : j);
    voter[v].stored = MAX(voter[v].stored, LEASE + voter[v].stop);
    claimant[c].grant[v] = LEASE;
    update_deadline(c)
}

inline claim(c, v) {
    printf("voter %d grants to claimant %c, with a stop of %d\n", v + 1, 'A' + c, claimant[c].named);
    voter[v].promised_to = c;
    voter[v].stop = claimant[c].named;
    /* The present holder shows that all earlier ones have stopped. */
    voter[v].forgotten = (IS_HELD(c) -> 0 : voter[v].forgotten);
    extend(c, v)
}

/* A renewal names no time, and extends only a grant that the holder has. */
#define MAY_RENEW(c, v) (IS_PROMISED(v, c) && claimant[c].grant[v] > 0)

inline release(c) {
    printf("claimant %c has stopped, and releases\n", 'A' + c);
    for (i : 0 .. VOTERS - 1) {
        claimant[c].grant[i] = 0;
        voter[i].promise = (voter[i].promised_to == c -> 0 : voter[i].promise)
    }
    claimant[c].kept = 0;
    claimant[c].deadline = 0;
    claimant[c].runs = 0
}

inline report(v) {
    printf("voter %d says that the stopped item has no holder\n", v + 1);
    voter[v].answer = LEASE;
    is_stop_confirmed = is_stop_confirmed || 2 * (voter[0].answer + voter[1].answer + voter[2].answer) > VOTERS;
    check(stays_stopped, !is_stop_confirmed || claimant[0].runs + claimant[1].runs == 0)
}

inline adopt_edit(c) {
    edits++;
    claimant[c].before = (claimant[c].kept > 0 -> MIN(claimant[c].before, claimant[c].named) : claimant[c].named);
    claimant[c].named = STOP - claimant[c].named;
    claimant[c].kept = claimant[c].deadline;
    for (i : 0 .. VOTERS - 1) {
        claimant[c].grant[i] = (ON(NEW_GRANTS) -> 0 : claimant[c].grant[i])
    }
    printf("claimant %c now has a stop of %d\n", 'A' + c, claimant[c].named);
    update_deadline(c)
}

/* Without its disk, a voter would know only the time of its config, which an edit may have shortened. */
inline restart(v) {
    printf("voter %d restarts\n", v + 1);
    voter[v].promise = 0;
    voter[v].quarantine = LEASE;
    j = (ON(STORED_STOP) || EDITS == 0 -> MAX(voter[v].stored, voter[v].forgotten) : 0);
    voter[v].forgotten = (ON(STOP_QUARANTINE) -> j : 0)
}

inline tick() {
    for (i : 0 .. VOTERS - 1) {
        COUNT_DOWN(voter[i].promise);
        COUNT_DOWN(voter[i].stored);
        COUNT_DOWN(voter[i].quarantine);
        COUNT_DOWN(voter[i].answer);
        COUNT_DOWN(voter[i].forgotten)
    }
    for (j : 0 .. CLAIMANTS - 1) {
        for (i : 0 .. VOTERS - 1) {
            COUNT_DOWN(claimant[j].grant[i])
        }
        COUNT_DOWN(claimant[j].kept);
        COUNT_DOWN(claimant[j].deadline);
        COUNT_DOWN(claimant[j].runs)
    }
    printf("a tick passes\n")
}

proctype link(byte c; byte v) {
    do
    :: d_step { MAY_CLAIM(c, v) -> claim(c, v) }
    :: d_step { MAY_RENEW(c, v) -> extend(c, v) }
    :: d_step { c == 0 && MAY_RESTART -> restarts++; restart(v) }
    :: d_step { v == 0 -> release(c) }
    :: d_step { v == 0 && edits < EDITS -> adopt_edit(c) }
#ifdef STOPPING
    :: d_step { c == 0 && !voter[v].is_stopped -> voter[v].is_stopped = 1 }
    :: d_step { c == 0 && MAY_ANSWER(v) -> report(v) }
#endif
    od
}

init {
    atomic {
        for (i : 0 .. VOTERS - 1) {
            run link(0, i);
            run link(1, i)
        }
    }
    do
    :: d_step { tick() }
    od
}
