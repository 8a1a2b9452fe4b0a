/* One voter's promises of two items to one holder, which releases them singly or all at once (R8). Messages are
 * late, lost or out of order. Nothing expires, so only a release ends a promise.
 */

#define DOWN_FIRST      1
#define LAST_ITEM_DOWN  2
#define UP_TO_COUNTER   3
#define LATE_CLAIMS     4

#include "common.pml"

/* The properties. A promise that nobody will release costs only time: the next holder waits for its end. */
bool one_holder;
bool no_promise_is_left;

#define CLAIMS 4
#define NONE   0

/* The holder. Each claim has the next counter. */
byte last_counter;
byte claim[2];
bool is_up[2];

/* The voter. */
byte promise[2];
byte released[2];
byte released_up_to;

/* The messages that are under way, by their counters. */
byte sent_claim[2], sent_grant[2], sent_release[2];
byte sent_release_all;

#define IS_STALE(item) (sent_claim[item] <= MAX(released[item], promise[item]) \
    || ON(LATE_CLAIMS) && sent_claim[item] <= released_up_to)
#define MAY_RELEASE_ALL (last_counter != NONE && (claim[0] == NONE && claim[1] == NONE || !ON(LAST_ITEM_DOWN)))

inline check_promises() {
    check(one_holder, (!is_up[0] || promise[0] != NONE) && (!is_up[1] || promise[1] != NONE));
    check(no_promise_is_left, (promise[0] == NONE || promise[0] > released_up_to)
                              && (promise[1] == NONE || promise[1] > released_up_to))
}

inline end_promise(item, counter) {
    promise[item] = (promise[item] <= counter || !ON(UP_TO_COUNTER) -> NONE : promise[item])
}

active [2] proctype item_steps() {
    do
    :: d_step {
        claim[_pid] == NONE && last_counter < CLAIMS ->
        last_counter++;
        claim[_pid] = last_counter;
        printf("the holder claims item %d with counter %d\n", _pid, last_counter)
    }
    :: d_step { claim[_pid] != NONE -> sent_claim[_pid] = claim[_pid] }
    :: d_step {
        sent_claim[_pid] != NONE && !IS_STALE(_pid) ->
        promise[_pid] = sent_claim[_pid];
        sent_grant[_pid] = sent_claim[_pid];
        printf("the voter promises item %d with counter %d\n", _pid, promise[_pid]);
        check_promises()
    }
    :: d_step {
        claim[_pid] != NONE && sent_grant[_pid] == claim[_pid] ->
        is_up[_pid] = true;
        check_promises()
    }
    :: d_step { is_up[_pid] = false }
    :: d_step {
        claim[_pid] != NONE && (!is_up[_pid] || !ON(DOWN_FIRST)) ->
        sent_release[_pid] = claim[_pid];
        claim[_pid] = NONE;
        printf("the holder gives up its claim on item %d\n", _pid)
    }
    :: d_step {
        sent_release[_pid] != NONE ->
        released[_pid] = MAX(released[_pid], sent_release[_pid]);
        end_promise(_pid, sent_release[_pid]);
        check_promises()
    }
    od
}

init {
    do
    :: d_step {
        MAY_RELEASE_ALL ->
        sent_release_all = last_counter;
        printf("the holder releases all claims up to %d\n", last_counter)
    }
    :: d_step {
        sent_release_all != NONE ->
        released_up_to = MAX(released_up_to, sent_release_all);
        end_promise(0, sent_release_all);
        end_promise(1, sent_release_all);
        printf("the release of all claims up to %d arrives\n", sent_release_all);
        check_promises()
    }
    od
}
