/* The lease of one item, which two claimants want, while the voters change (V3 to V8, R2 to R4). The
 * sets form one chain, as agreement.pml shows. README.md says what is left out, and where the code has
 * each step.
 *
 *   -DSET1=123 -DSET2=234 [-DSET3=…]   the chain: each digit is a server, from 1 to 5
 *   -DLEASE=n                          the length of a lease, in ticks of a common clock
 *   -DSTOP=n                           the item's time to stop (R15), in ticks; stops.pml has its edits
 *   -DFAULTY=12                        the servers that may restart or lose their disks; by default all
 *   -DABSENT=3                         the founders whose disks set 1 does not name
 *   -DREFOUND                          set 2 is a new founding, not a successor
 *   -DTOKENS=n                         with fencing tokens, n for each set (1 to 3): see tokens.pml
 *   -DWITNESS                          fails as soon as a set is settled by the report of a new disk
 *
 * A claim or renewal and its grant are one step. If one of them came later, the promise would only
 * outlast the grant. Everybody learns of a set at any later time or never, and may skip sets.
 */
#include "common.pml"

#ifndef LEASE
#define LEASE 1
#endif
#ifndef STOP
#define STOP 0
#endif
#ifndef FAULTY
#define FAULTY 12345
#endif
#ifndef ABSENT
#define ABSENT 0
#endif
#ifndef REFOUND
#define REFOUND false
#endif
#ifndef WITNESS
#define WITNESS false
#endif
#ifndef SET3
#define SET3 0
#endif
#define LAST_SET (SET3 == 0 -> 2 : 3)

mtype = {
    FORMER_MAJORITY, NEW_MAJORITY, OLD_CLAIMS, SAME_FOUNDING, CLAIM_NAMES_DISK, NEW_DISK_ONLY, FORGET_GRANTS,
    KEEP_DEADLINE, QUARANTINE, QUARANTINE_IF_NAMED, REPORT_FROM_DISK, REPORT_PROMISES,
    REPORT_QUARANTINE, REPORT_QUORUM, ALL_NAMES, ONE_CHANGE, SAME_NAMES, REPORT_STOPS,
    HIGHEST_TOKEN, TOKEN_NAMES_SET, FORMER_VOTES, VOTE_EXPIRY, WITHDRAWAL, CEILING, LAPSE
};

/* The properties. */
bool one_holder, one_service, no_lease_is_lost, no_new_disk_decides;

#define NONE 0
#define CLAIMANTS 2

/* All times are the number of ticks that are left. */
#define COUNT_DOWN(time) time = time - (time > 0)

hidden byte i, j, group, former_group, previous, before;

/* ---- The chain of sets ---- */

#define DIGIT(digits, place) (ONLY((digits) / place % 10) >> 1)
#define GROUP(digits) (DIGIT(digits, 1) | DIGIT(digits, 10) | DIGIT(digits, 100) | DIGIT(digits, 1000) \
                       | DIGIT(digits, 10000))
#define ALL (GROUP(SET1) | GROUP(SET2) | GROUP(SET3))

typedef VoterSet {
    byte voters;
    byte disk[MAX_SERVERS]  /* by voter; NONE for other servers */
};
VoterSet sets[4];             /* by number; set NONE has no voters */
byte newest = 1;              /* the last set that was chosen */
byte settled = 1;             /* the last set that some server takes for settled */

#define FOUNDING(number) ((number) == NONE -> NONE : (REFOUND && (number) > 1 -> 2 : 1))
#define IS_MAJORITY(servers, set) (2 * SIZE((servers) & sets[set].voters) > SIZE(sets[set].voters))
/* The former set that counts besides a set, or NONE. */
#define FORMER(set) (set > settled -> set - 1 : NONE)

/* ---- Voters ---- */

typedef Server {
    byte disk = 1;          /* its disk id: each new disk has the next number */
    byte set = 1;           /* the set that it uses */
    byte stored_set = 1;    /* the set on its disk */
    byte promised_to;       /* a claimant, while the promise lasts */
    byte promise;           /* time */
    byte promises_end;      /* time: of its promises under earlier sets, until it has reported them */
    byte quarantine;        /* time */
    byte forgotten;         /* time: the quarantine with the time to stop */
    bool skips_quarantine;
    bool has_unused_disk
};
Server server[MAX_SERVERS];

/* What the server that settles the newest set has heard from a former voter. */
typedef StoreReport {
    byte disk;         /* NONE without a report */
    byte promises_end  /* time */
};
StoreReport report[MAX_SERVERS];

inline end_promise(s) {
    server[s].promised_to = 0;
    server[s].promise = 0
}

#define IS_NAMED(s, new) (sets[new].disk[s] == server[s].disk || sets[FORMER(new)].disk[s] == server[s].disk)
#define MAY_SKIP_QUARANTINE(s, new) (server[s].quarantine > 0 \
    && (!IS_NAMED(s, new) || !ON(QUARANTINE_IF_NAMED)))

/* A server uses a set as soon as it learns of it. */
inline change_source(s, new) {
    if
    :: FOUNDING(server[s].set) != FOUNDING(new) ->
        server[s].skips_quarantine = server[s].has_unused_disk && MAY_SKIP_QUARANTINE(s, new);
        server[s].has_unused_disk = false
    :: else
    fi;
    server[s].set = new;
    server[s].promises_end = (HAS(sets[FORMER(new)].voters, s) -> server[s].promise : 0);
    printf("server %d learns set %d\n", s + 1, new)
}

/* It reports a set only from its disk. The first report of a disk counts. */
#define MAY_REPORT(s) (HAS(sets[FORMER(newest)].voters, s) && report[s].disk != server[s].disk \
    && server[s].set == newest && (server[s].stored_set == newest || !ON(REPORT_FROM_DISK)))

inline send_report(s) {
    report[s].disk = server[s].disk;
    report[s].promises_end = MAX((ON(REPORT_PROMISES) -> server[s].promises_end : 0),
                                 (ON(REPORT_QUARANTINE) -> server[s].quarantine : 0));
    report[s].promises_end = MAX(report[s].promises_end, (ON(REPORT_STOPS) -> server[s].forgotten : 0));
    server[s].promises_end = 0;
    printf("server %d reports set %d, and promises for %d ticks\n", s + 1, newest, report[s].promises_end)
}

inline restart(s) {
    end_promise(s);
    server[s].set = server[s].stored_set;
    server[s].promises_end = 0;
    server[s].quarantine = (ON(QUARANTINE) -> LEASE : 0);
    server[s].forgotten = (STOP > 0 -> LEASE + STOP : 0);
    server[s].skips_quarantine = false;
    server[s].has_unused_disk = false;
    printf("server %d restarts\n", s + 1)
}

inline lose_disk(s) {
    printf("server %d loses its disk\n", s + 1);
    server[s].disk++;
    server[s].stored_set = NONE;
    restart(s);
    server[s].has_unused_disk = true
}

/* Within its founding, a newer set only makes a server refuse more, which a lost message does as well.
 * So the search lets it learn one only if it has to report it. */
#define MAY_LEARN(s, new) (new <= newest && new > server[s].set \
    && (FOUNDING(server[s].set) != FOUNDING(new) || new == newest && HAS(sets[FORMER(new)].voters, s)))

inline report_if_due(s) {
    if
    :: MAY_REPORT(s) -> send_report(s)
    :: else
    fi
}

inline on_written(s) {
    server[s].stored_set = server[s].set;
    printf("server %d stores set %d\n", s + 1, server[s].set);
    report_if_due(s)
}

inline on_set(s, new) {
    change_source(s, new);
    if
    :: MAY_RESTART && HAS(GROUP(FAULTY), s) -> report_if_due(s)
    :: else -> on_written(s)
    fi
}

/* ---- Claimants ---- */

typedef Claimant {
    byte set = 1;
    byte former;              /* the former set, until it learns that `set` is settled; then NONE */
    byte grant[MAX_SERVERS];  /* time, by voter */
    byte kept_deadline;       /* time */
    byte runs;                /* time: for which its service may run, if it has a time to stop */
    byte deadline             /* time: it may hold the item while this is above 0 */
};
Claimant claimant[CLAIMANTS];

/* The disk that has to answer for a server, or NONE. One that has changed its disk answers only for
 * the new one, so its seat in the former set is empty. */
#define GRANTER(c, s) (HAS(sets[claimant[c].set].voters, s) -> sets[claimant[c].set].disk[s] \
                                                             : sets[claimant[c].former].disk[s])
#define HAS_FORMER_SEAT(c, s) (sets[claimant[c].former].disk[s] == GRANTER(c, s) || !ON(NEW_DISK_ONLY))

/* Whether these servers and those with a former seat are a quorum: a majority of both sets. */
#define IS_JOINT_QUORUM(c, servers, seated) (claimant[c].former == NONE -> IS_MAJORITY(servers, claimant[c].set) \
    : (IS_MAJORITY(servers, claimant[c].set) || !ON(NEW_MAJORITY)) \
      && (IS_MAJORITY(seated, claimant[c].former) || !ON(FORMER_MAJORITY)))

inline update_deadline(c) {
    claimant[c].deadline = claimant[c].kept_deadline;
    for (j : 1 .. LEASE) {
        group = 0;
        former_group = 0;
        for (i : 0 .. MAX_SERVERS - 1) {
            if
            :: claimant[c].grant[i] >= j ->
                group = group | ONLY(i);
                former_group = former_group | (HAS_FORMER_SEAT(c, i) -> ONLY(i) : 0)
            :: else
            fi
        }
        if
        :: IS_JOINT_QUORUM(c, group, former_group) -> claimant[c].deadline = MAX(claimant[c].deadline, j)
        :: else
        fi
    }
    check(one_holder, claimant[0].deadline == 0 || claimant[1].deadline == 0);
    claimant[c].runs = MAX(claimant[c].runs, (STOP > 0 && claimant[c].deadline > 0 -> claimant[c].deadline + STOP : 0));
    check(one_service, claimant[0].runs == 0 || claimant[1].runs == 0)
}

/* A claim names a set and a disk. The set may be newer than the voter's, but not older. */
#define MAY_GRANT(s, c) (GRANTER(c, s) != NONE \
    && (GRANTER(c, s) == server[s].disk || !ON(CLAIM_NAMES_DISK)) \
    && (FOUNDING(server[s].set) == FOUNDING(claimant[c].set) || !ON(SAME_FOUNDING)) \
    && (server[s].set <= claimant[c].set || !ON(OLD_CLAIMS)))
#define IS_FREE(s, c) ((server[s].promise == 0 || server[s].promised_to == c) \
    && (server[s].quarantine == 0 || server[s].skips_quarantine) \
    && (server[s].forgotten == 0 || server[s].skips_quarantine || server[s].promise > 0 || claimant[c].deadline > 0))
/* A renewal in the same tick would change nothing. */
#define IS_DUE(s, c) (claimant[c].grant[s] < LEASE || server[s].promise < LEASE + STOP)
#define MAY_CLAIM(c, s) (IS_DUE(s, c) && IS_FREE(s, c) && MAY_GRANT(s, c))

inline claim(c, s) {
    server[s].promised_to = c;
    server[s].promise = LEASE + STOP;
    claimant[c].grant[s] = LEASE;
    printf("server %d grants to claimant %c under set %d\n", s + 1, 'A' + c, claimant[c].set);
    update_deadline(c)
}

#ifdef TOKENS
#include "tokens.pml"
#else
#define restore_tokens(s, has_disk) skip
#define withdraw_for_new_voters(c) skip
#define end_token(c) skip
#define age_token(c) skip
#endif

/* The release reaches all voters: if it were lost, they would only refuse more. */
inline release(c) {
    for (i : 0 .. MAX_SERVERS - 1) {
        claimant[c].grant[i] = 0;
        if
        :: server[i].promised_to == c -> end_promise(i)
        :: else
        fi
    }
    claimant[c].kept_deadline = 0;
    claimant[c].deadline = 0;
    claimant[c].runs = 0;
    end_token(c);
    printf("claimant %c releases\n", 'A' + c)
}

hidden byte previous_disk[MAX_SERVERS];

/* A claimant goes on with another set, or with the same one now that it is settled. */
inline apply_voters(c, new, new_former) {
    previous = claimant[c].set;
    before = (FOUNDING(previous) == FOUNDING(new) -> claimant[c].deadline : 0);
    if
    :: ON(KEEP_DEADLINE) -> claimant[c].kept_deadline = MAX(claimant[c].kept_deadline, before)
    :: else
    fi;
    for (i : 0 .. MAX_SERVERS - 1) {
        previous_disk[i] = GRANTER(c, i)
    }
    claimant[c].set = new;
    claimant[c].former = new_former;
    for (i : 0 .. MAX_SERVERS - 1) {
        if
        :: GRANTER(c, i) != previous_disk[i] && ON(FORGET_GRANTS) -> claimant[c].grant[i] = 0
        :: else
        fi
    }
    withdraw_for_new_voters(c);
    printf("claimant %c learns set %d, settled: %d\n", 'A' + c, new, new_former == NONE);
    update_deadline(c);
    check(no_lease_is_lost, claimant[c].deadline >= before)
}

/* An old message may show a set as unsettled long after it was settled. */
#define MAY_LEARN_JOINT(c, new) (new <= newest && claimant[c].set < new && FOUNDING(new) == FOUNDING(new - 1))
#define MAY_LEARN_SETTLED(c, new) (new <= settled \
    && (claimant[c].set < new || claimant[c].set == new && claimant[c].former != NONE))

/* ---- Changes, and time ---- */

inline mark_settled() {
    settled = newest;
    for (i : 0 .. MAX_SERVERS - 1) {
        report[i].disk = NONE;
        report[i].promises_end = 0
    }
}

/* Whether the newest set only adds the disks of absent founders. */
#define IS_COMPLETION(seated, kept) ((sets[newest].voters == sets[newest - 1].voters || !ON(SAME_NAMES)) \
    && seated != sets[newest].voters && seated == kept && IS_MAJORITY(seated, newest - 1))

/* A voter that stays keeps the disk of its seat, unless the set is `with_new_disks`. */
inline choose_set(with_new_disks) {
    /* Whoever gets the Prepare takes the present set for settled. So only then may it be sent. */
    mark_settled();
    newest++;
    sets[newest].voters = (newest == 2 -> GROUP(SET2) : GROUP(SET3));
    group = 0;          /* the seats that had a disk */
    former_group = 0;   /* those of them that keep it */
    for (i : 0 .. MAX_SERVERS - 1) {
        if
        :: !HAS(sets[newest].voters, i)
        :: else ->
            previous = sets[newest - 1].disk[i];
            sets[newest].disk[i] = (with_new_disks || previous == NONE -> server[i].disk : previous);
            group = group | (previous != NONE -> ONLY(i) : 0);
            former_group = former_group | (previous == sets[newest].disk[i] -> ONLY(i) : 0)
        fi
    }
    printf("set %d is chosen, with new disks: %d\n", newest, with_new_disks);
    if
    :: FOUNDING(newest) != FOUNDING(newest - 1) -> mark_settled()
    :: IS_COMPLETION(group, former_group) -> mark_settled()
    :: else
    fi
}

/* A majority of the disks of a set, or all its names. */
#define IS_QUORUM(names, disks, set) (IS_MAJORITY(disks, set) || ON(ALL_NAMES) && names == sets[set].voters)

/* Settles the newest set if the promises of a quorum of the former voters are over. */
inline settle() {
    group = 0;
    former_group = 0;
    for (i : 0 .. MAX_SERVERS - 1) {
        if
        :: report[i].disk != NONE && report[i].promises_end == 0 ->
            group = group | ONLY(i);
            former_group = former_group | (report[i].disk == sets[newest - 1].disk[i] -> ONLY(i) : 0)
        :: else
        fi
    }
    if
    :: IS_QUORUM(group, former_group, newest - 1) || !ON(REPORT_QUORUM) && group != 0 ->
        printf("set %d is settled\n", newest);
        check(no_new_disk_decides, !WITNESS || IS_MAJORITY(former_group, newest - 1));
        mark_settled()
    :: else
    fi
}

inline tick() {
    for (i : 0 .. MAX_SERVERS - 1) {
        COUNT_DOWN(server[i].promise);
        COUNT_DOWN(server[i].promises_end);
        COUNT_DOWN(server[i].quarantine);
        COUNT_DOWN(server[i].forgotten);
        server[i].skips_quarantine = server[i].skips_quarantine && server[i].quarantine + server[i].forgotten > 0;
        COUNT_DOWN(report[i].promises_end);
        if
        :: server[i].promise == 0 -> end_promise(i)
        :: else
        fi
    }
    for (j : 0 .. CLAIMANTS - 1) {
        for (i : 0 .. MAX_SERVERS - 1) {
            COUNT_DOWN(claimant[j].grant[i])
        }
        COUNT_DOWN(claimant[j].kept_deadline);
        COUNT_DOWN(claimant[j].deadline);
        COUNT_DOWN(claimant[j].runs);
        age_token(j)
    }
    printf("a tick passes\n")
}

/* ---- The steps ---- */

proctype voter(byte me) {
    do
    :: d_step { MAY_LEARN(me, 1) -> on_set(me, 1) }
    :: d_step { MAY_LEARN(me, 2) -> on_set(me, 2) }
    :: d_step { MAY_LEARN(me, 3) -> on_set(me, 3) }
    :: d_step { server[me].stored_set != server[me].set -> on_written(me) }
    :: d_step { HAS(GROUP(FAULTY), me) && MAY_RESTART -> restarts++; restart(me); restore_tokens(me, true) }
    :: d_step { HAS(GROUP(FAULTY), me) && losses < LOSSES -> losses++; lose_disk(me); restore_tokens(me, false) }
    od
}

proctype holder(byte me) {
    do
    :: d_step { MAY_CLAIM(me, 0) -> claim(me, 0) }
    :: d_step { MAY_CLAIM(me, 1) -> claim(me, 1) }
    :: d_step { MAY_CLAIM(me, 2) -> claim(me, 2) }
    :: d_step { MAY_CLAIM(me, 3) -> claim(me, 3) }
    :: d_step { MAY_CLAIM(me, 4) -> claim(me, 4) }
    :: d_step { release(me) }
    :: d_step { MAY_LEARN_JOINT(me, 2) -> apply_voters(me, 2, 1) }
    :: d_step { MAY_LEARN_JOINT(me, 3) -> apply_voters(me, 3, 2) }
    :: d_step { MAY_LEARN_SETTLED(me, 2) -> apply_voters(me, 2, NONE) }
    :: d_step { MAY_LEARN_SETTLED(me, 3) -> apply_voters(me, 3, NONE) }
    od
}

#define MAY_PROPOSE (newest < LAST_SET && (settled == newest || !ON(ONE_CHANGE)))

init {
    atomic {
        sets[1].voters = GROUP(SET1);
        for (i : 0 .. MAX_SERVERS - 1) {
            sets[1].disk[i] = HAS(GROUP(SET1) & ~GROUP(ABSENT), i);
            if
            :: HAS(ALL, i) -> run voter(i)
            :: else
            fi
        }
        run holder(0);
        run holder(1);
#ifdef TOKENS
        run token_holder(0);
        run token_holder(1)
#endif
    }
    do
    :: d_step { MAY_PROPOSE -> choose_set(true) }
    :: d_step { MAY_PROPOSE -> choose_set(false) }
    :: d_step { settled < newest -> settle() }
    :: d_step { tick() }
    od
}
