/* An edit moves a disk from item 0 to item 1 (R16), while three voters restart. Each item has one
 * claimant. In config 0 item 0 has the disk, and in config 1 item 1. A definition has the number of its config.
 *
 *   -DWITNESS   looks for a run in which both items take their new definitions without a release
 *
 * Each server adopts the edit at any time, or never. A claim and its answers are one step.
 */
#include "common.pml"

/* Two ticks, so that a lease can be renewed without a gap. */
#define LEASE 2
/* Only item 0 needs time to stop. */
#define STOP(c) (c == 0)
#define VOTERS 3

mtype = { CONFLICTS, HOLDERS_CONFLICT, FORGET_EXPIRED, FORGOTTEN, CLEARANCE, STOP_FIRST };

bool one_user, never_in_place;

/* All times are the number of ticks that are left. */
#define COUNT_DOWN(time) time = time - (time > 0)

hidden byte i, j, may_start;

typedef Promise {
    byte left;          /* time */
    bit exists;         /* a renewal revives one that has expired */
    bit definition;
    bit allows_start
};
typedef Voter {
    bit config;
    Promise promise[2];
    byte quarantine;    /* time */
    byte forgotten      /* time: until its earlier promises of item 0 have ended */
};
Voter voter[VOTERS];

typedef Claimant {
    bit named;           /* the definition that its claim names */
    bit is_kept;
    bit has_lapsed;      /* its lease has had a gap */
    bit has_lease;
    bit in_place;
    bit has_grant[VOTERS];
    byte grant[VOTERS];  /* time */
    bit cleared[VOTERS]; /* while the grant has no gap, which is longer than in the code */
    bit has_disk;
    byte uses            /* time: for which it may use the disk */
};
Claimant claimant[2];

#define IS_QUORUM(times, least) (2 * ((times[0] >= least) + (times[1] >= least) + (times[2] >= least)) > VOTERS)
#define DEADLINE(c) (IS_QUORUM(claimant[c].grant, 1) + IS_QUORUM(claimant[c].grant, 2))
#define OWN voter[v].promise[c]
#define OTHER voter[v].promise[1 - c]
#define IS_CURRENT (claimant[c].named == voter[v].config)
/* A voter that lacks the edit does not know the new definitions. */
#define CONFLICT (ON(CONFLICTS) && OTHER.exists && (OTHER.definition != claimant[c].named || OTHER.definition > voter[v].config))
#define IS_IN_THE_WAY (CONFLICT && OTHER.left > 0)
#define MAY_START (IS_CURRENT && !IS_IN_THE_WAY \
    && !(ON(FORGOTTEN) && c == 1 && claimant[c].named == 1 && voter[v].forgotten > 0))
#define MAY_CONTINUE (claimant[c].has_lease && !(ON(HOLDERS_CONFLICT) && IS_IN_THE_WAY && OTHER.allows_start))
#define MAY_CLAIM (!claimant[c].has_lapsed && !voter[v].quarantine \
    && (OWN.left > 0 || MAY_START || MAY_CONTINUE))

inline use_lease(c) {
    claimant[c].has_lease = DEADLINE(c) > 0 && !claimant[c].has_lapsed;
    if
    :: claimant[c].has_lease ->
        claimant[c].is_kept = claimant[c].is_kept && ON(CLEARANCE) && !IS_QUORUM(claimant[c].cleared, 1);
        for (i : 0 .. VOTERS - 1) {
            claimant[c].cleared[i] = (claimant[c].is_kept -> claimant[c].cleared[i] : 0)
        }
        claimant[c].has_disk = claimant[c].has_disk || claimant[c].named == c && !claimant[c].is_kept;
        claimant[c].uses = (claimant[c].has_disk -> DEADLINE(c) + STOP(c) : 0)
    :: else
    fi;
    check(one_user, claimant[0].uses == 0 || claimant[1].uses == 0);
#ifdef WITNESS
    check(never_in_place, !(claimant[0].in_place && claimant[1].in_place && !claimant[0].is_kept && !claimant[1].is_kept))
#endif
}

inline extend(c, v) {
    OWN.left = LEASE + STOP(c);
    claimant[c].has_grant[v] = 1;
    claimant[c].grant[v] = LEASE
}

inline forget(it) {
    it.left = 0;
    it.exists = 0;
    it.definition = 0;
    it.allows_start = 0
}

inline drop_grant(c, v) {
    claimant[c].has_grant[v] = 0;
    claimant[c].grant[v] = 0;
    claimant[c].cleared[v] = 0
}

inline claim(c, v) {
    may_start = (!claimant[c].has_lease || claimant[c].is_kept) && MAY_START ||
        OWN.left > 0 && OWN.definition == claimant[c].named && OWN.allows_start;
    printf("voter %d grants definition %d of item %d, and allows its start: %d\n", v + 1, claimant[c].named, c, may_start);
    if
    :: ON(FORGET_EXPIRED) && CONFLICT && OTHER.left == 0 && (may_start || OTHER.allows_start) -> forget(OTHER)
    :: else
    fi;

    OWN.exists = 1;
    OWN.definition = claimant[c].named;
    OWN.allows_start = may_start;
    claimant[c].cleared[v] = claimant[c].is_kept && may_start;
    extend(c, v);
    use_lease(c)
}

/* A renewal names no definition. */
#define MAY_RENEW (OWN.exists && claimant[c].has_grant[v] && !claimant[c].has_lapsed)

/* The holder has stopped what the edit has taken from it. */
inline keep(c) {
    printf("item %d keeps a part\n", c);
    claimant[c].named = 1;
    /* The new definition of item 0 adds nothing. */
    claimant[c].is_kept = c;
#ifdef WITNESS
    claimant[c].in_place = 1;
#endif
    claimant[c].has_disk = claimant[c].has_disk && !ON(STOP_FIRST);
    use_lease(c)
}

inline release(c) {
    printf("item %d has stopped, and is released\n", c);
    for (i : 0 .. VOTERS - 1) {
        forget(voter[i].promise[c]);
        drop_grant(c, i)
    }
    claimant[c].is_kept = 0;
    claimant[c].has_lapsed = 0;
    claimant[c].has_lease = 0;
    claimant[c].in_place = 0;
    claimant[c].has_disk = 0;
    claimant[c].uses = 0
}

inline restart(v) {
    printf("voter %d restarts\n", v + 1);
    forget(voter[v].promise[0]);
    forget(voter[v].promise[1]);
    voter[v].quarantine = LEASE;
    voter[v].forgotten = LEASE + STOP(0)
}

inline tick() {
    for (i : 0 .. VOTERS - 1) {
        COUNT_DOWN(voter[i].quarantine);
        COUNT_DOWN(voter[i].forgotten)
    }
    for (j : 0 .. 1) {
        for (i : 0 .. VOTERS - 1) {
            COUNT_DOWN(voter[i].promise[j].left);
            COUNT_DOWN(claimant[j].grant[i]);
            claimant[j].cleared[i] = claimant[j].cleared[i] && claimant[j].grant[i] > 0
        }
        claimant[j].has_lapsed = claimant[j].has_lapsed || claimant[j].has_lease && DEADLINE(j) == 0;
        claimant[j].has_lease = claimant[j].has_lease && DEADLINE(j) > 0;
        for (i : 0 .. VOTERS - 1) {
            if
            :: claimant[j].has_lapsed -> drop_grant(j, i)
            :: else
            fi
        }
        COUNT_DOWN(claimant[j].uses)
    }
    printf("a tick passes\n")
}

proctype link(byte c; byte v) {
    do
    :: d_step { MAY_CLAIM -> claim(c, v) }
    :: d_step { MAY_RENEW -> extend(c, v); use_lease(c) }
    :: d_step { c == 0 && MAY_RESTART -> restarts++; restart(v) }
    /* The voters are alike, so they adopt the edit in their order. */
    :: d_step { c == 0 && !voter[v].config && (v == 0 || voter[MAX(v, 1) - 1].config) -> voter[v].config = 1 }
    :: d_step { v == 0 && claimant[c].has_lease && !claimant[c].named -> keep(c) }
    :: d_step { v < 2 && v >= claimant[c].named -> release(c); claimant[c].named = v }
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
