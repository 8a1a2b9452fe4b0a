/* Two clusters that meet (V18). Each is right by itself, as leases.pml shows, so here it has one holder and
 * one chain of sets. The members of the one that yields learn of that one by one, and it goes on meanwhile.
 */

#define WINNER_OUTDOES  1
#define MEMBERS_REPORT  2
#define HOLDER_REDRAWS  3

#include "common.pml"

/* The property. */
bool holder_has_highest_token;

#define WINNER 0
#define LOSER 1
#define LOSER_MEMBERS 3
#define LAST_SET 4
#define NONE 0

byte set[2];      /* the number of each cluster's voter set */
byte token[2];    /* that of each cluster's holder: ten times the number of a set, and a counter */
byte counter[2];
byte highest;     /* of all tokens that a holder has had */
byte min_set;     /* the winner's holders need a token of this set, or of a later one */
byte yielded;     /* the members of the loser that have taken the winner's set, as a group */

#define HAS_QUORUM(c) (c == WINNER || SIZE(yielded) < LOSER_MEMBERS)

inline choose_set(c, number) {
    set[c] = number;
    counter[c] = 0
}

inline draw_token(c) {
    counter[c]++;
    token[c] = 10 * set[c] + counter[c];
    highest = MAX(highest, token[c]);
    printf("a holder of cluster %d begins with token %d\n", c, token[c])
}

inline yield(member) {
    yielded = yielded | ONLY(member);
    min_set = (ON(MEMBERS_REPORT) -> MAX(min_set, set[LOSER] + 1) : min_set);
    token[LOSER] = (HAS_QUORUM(LOSER) -> token[LOSER] : NONE);
    printf("member %d yields with set %d\n", member + 1, set[LOSER])
}

#define MAY_CHANGE(c) (HAS_QUORUM(c) && set[c] < LAST_SET)
#define MAY_FAIL_OVER(c) (HAS_QUORUM(c) && counter[c] < 2)
#define MUST_OUTDO (set[WINNER] < min_set && ON(WINNER_OUTDOES))
#define IS_OUTDATED (token[WINNER] != NONE && token[WINNER] < 10 * min_set)
#define MUST_REDRAW (IS_OUTDATED && set[WINNER] >= min_set && ON(HOLDER_REDRAWS))

init {
    /* Either cluster may have the higher number. */
    if
    :: set[WINNER] = 1; set[LOSER] = 2
    :: set[WINNER] = 2; set[LOSER] = 1
    fi

    do
    :: d_step { MAY_CHANGE(WINNER) -> choose_set(WINNER, set[WINNER] + 1) }
    :: d_step { MAY_CHANGE(LOSER) -> choose_set(LOSER, set[LOSER] + 1) }
    :: d_step { MAY_FAIL_OVER(WINNER) -> draw_token(WINNER) }
    :: d_step { MAY_FAIL_OVER(LOSER) -> draw_token(LOSER) }

    /* The winner greets the loser, and each member of that yields. */
    :: d_step { yielded == 0 && min_set <= set[LOSER] -> min_set = set[LOSER] + 1 }
    :: d_step { !HAS(yielded, 0) -> yield(0) }
    :: d_step { !HAS(yielded, 1) -> yield(1) }
    :: d_step { !HAS(yielded, 2) -> yield(2) }

    :: d_step { MUST_OUTDO -> choose_set(WINNER, min_set) }
    :: d_step { MUST_REDRAW -> token[WINNER] = NONE }

    /* At rest: no step of the merge is left. */
    :: d_step {
        !HAS_QUORUM(LOSER) && token[WINNER] != NONE && !MUST_OUTDO && !MUST_REDRAW ->
        check(holder_has_highest_token, token[WINNER] == highest)
    }
    od
}
