/* One voter's promises of two items to one holder, which renews them all with one message and lets them share a
 * deadline (R3). Messages are late or lost. A rival takes each item as soon as its promise has ended.
 */

#define ONLY_PROMISED   1
#define AFTER_GRANT     2
#define EARLIEST_GRANT  3
#define SUBSET          4

#include "common.pml"

/* The properties. A search with WITNESS looks for a renewal that crosses a grant, and is accepted. */
bool one_holder;
bool no_crossing_renewal;

#define LEASE 2
#define AGED(time) ((time) - ((time) > 0))

/* All times are those that are left. A group of items is a bit mask, and stands for their digest. */

/* The voter. */
byte promised;
byte promise_for[2];
byte all_promises_for;

/* The holder. */
byte granted;
byte grant_for[2];
byte renewed;              /* the items that its newest acknowledged renewal includes */
byte renewal_for;
byte attached;
byte shared_for;

/* One claim of each item and one renewal may be under way, or their answers. */
#define NONE     0
#define REQUEST  1
#define ANSWER   2
byte claim[2], claim_for[2];
byte renewal, renewal_names, sent_renewal_for;

#define PROMISE(item) (HAS(promised, item) -> MAX(promise_for[item], all_promises_for) : 0)
#define HOLDS(item) \
    (grant_for[item] > 0 || HAS(renewed, item) && renewal_for > 0 || HAS(attached, item) && shared_for > 0)

/* The code accepts only some subsets: all promises but the newest ones. */
#define IS_PROMISED (ON(SUBSET) -> (renewal_names & ~promised) == 0 : renewal_names == promised)

inline send_claim(item) {
    claim[item] = REQUEST;
    claim_for[item] = LEASE
}

inline on_claim(item) {
    promised = promised | ONLY(item);
    promise_for[item] = LEASE;
    claim[item] = ANSWER;
    printf("the voter promises item %d\n", item)
}

inline on_grant(item) {
    granted = granted | ONLY(item);
    grant_for[item] = MAX(grant_for[item], claim_for[item]);
    claim[item] = NONE;
    claim_for[item] = 0;
    printf("the grant of item %d arrives\n", item)
}

inline rival_takes(item) {
    promised = promised & ~ONLY(item);
    printf("the rival gets item %d\n", item);
    check(one_holder, !HOLDS(item))
}

/* The end of all grants: that of the renewal, unless a grant has arrived since it was sent. */
#define GRANT_END(item) (!HAS(granted, item) -> LEASE \
    : (HAS(renewed, item) || !ON(EARLIEST_GRANT) -> renewal_for : grant_for[item]))
#define COMMON_END (GRANT_END(0) < GRANT_END(1) -> GRANT_END(0) : GRANT_END(1))

inline attach(item) {
    shared_for = (attached == 0 -> COMMON_END : shared_for);
    attached = attached | ONLY(item)
}

#define MAY_ATTACH(item) (HAS(granted, item) && COMMON_END >= shared_for)

active [2] proctype item_steps() {
    do
    :: d_step { claim[_pid] == NONE -> send_claim(_pid) }
    :: d_step { claim[_pid] == REQUEST -> on_claim(_pid) }
    :: d_step { claim[_pid] == ANSWER && claim_for[_pid] > 0 -> on_grant(_pid) }
    :: d_step { claim[_pid] != NONE -> claim[_pid] = NONE; claim_for[_pid] = 0 }
    :: d_step { PROMISE(_pid) == 0 -> rival_takes(_pid) }
    :: d_step { MAY_ATTACH(_pid) -> attach(_pid) }
    :: d_step { attached = attached & ~ONLY(_pid) }
    od
}

inline end_renewal() {
    renewal = NONE;
    renewal_names = 0;
    sent_renewal_for = 0
}

init {
    do
    :: d_step {
        renewal == NONE && granted != 0 ->
        renewal = REQUEST;
        renewal_names = granted;
        sent_renewal_for = LEASE;
        printf("the holder renews the items %d\n", granted)
    }
    :: d_step {
        renewal == REQUEST && (IS_PROMISED || !ON(ONLY_PROMISED)) ->
        all_promises_for = LEASE;
        renewal = ANSWER;
        printf("the voter accepts the renewal\n");
#ifdef WITNESS
        check(no_crossing_renewal, renewal_names == promised)
#endif
    }
    :: d_step {
        renewal == ANSWER ->
        renewed = (ON(AFTER_GRANT) -> renewal_names : granted);
        renewal_for = sent_renewal_for;
        shared_for = (shared_for > 0 -> MAX(shared_for, COMMON_END) : 0);
        end_renewal()
    }
    :: d_step { renewal != NONE -> end_renewal() }
    :: d_step {
        promise_for[0] = AGED(promise_for[0]);
        promise_for[1] = AGED(promise_for[1]);
        all_promises_for = AGED(all_promises_for);
        grant_for[0] = AGED(grant_for[0]);
        grant_for[1] = AGED(grant_for[1]);
        renewal_for = AGED(renewal_for);
        shared_for = AGED(shared_for);
        claim_for[0] = AGED(claim_for[0]);
        claim_for[1] = AGED(claim_for[1]);
        sent_renewal_for = AGED(sent_renewal_for);
        printf("time passes\n")
    }
    od
}
