/* Fencing tokens (V11): a part of leases.pml, which includes this file with -DTOKENS=n.
 *
 * A token is the number of the claimant's set, then a counter from 1 to n. A claimant draws any
 * counter, which covers whatever it has heard or forgotten of earlier tokens.
 */

/* The property. */
bool tokens_grow;

#define TOKEN(c, counter) ((ON(TOKEN_NAMES_SET) -> 10 * claimant[c].set : 0) + counter)

typedef TokenCounter {
    byte accepted;     /* the last token that this voter has accepted */
    byte accepted_for  /* the claimant that still proposes it, as a group */
};
TokenCounter token_counter[MAX_SERVERS];

typedef ClaimToken {
    byte proposed;
    byte vote[MAX_SERVERS];  /* time, by voter: of the grant in which it has accepted the token */
    byte confirmed
};
ClaimToken token[CLAIMANTS];

byte last_token;  /* that of the last holder */

/* ---- Voters ---- */

/* A repeated claim gets the same answer. */
#define ACCEPTS(s, c) (token[c].proposed > token_counter[s].accepted || HAS(token_counter[s].accepted_for, c) \
                       || !ON(HIGHEST_TOKEN))

inline vote_on_token(s, c) {
    token_counter[s].accepted = token[c].proposed;
    token_counter[s].accepted_for = ONLY(c);
    token[c].vote[s] = LEASE;
    printf("server %d accepts token %d\n", s + 1, token[c].proposed)
}

/* A vote waits until the ceiling on the disk covers its token. Here the ceiling is as low as that allows. */
inline restore_tokens(s, has_disk) {
    token_counter[s].accepted = (has_disk && ON(CEILING) -> token_counter[s].accepted : NONE);
    token_counter[s].accepted_for = 0
}

/* ---- Claimants ---- */

inline withdraw(c) {
    token[c].proposed = NONE;
    for (i : 0 .. MAX_SERVERS - 1) {
        token[c].vote[i] = 0;
        token_counter[i].accepted_for = token_counter[i].accepted_for & ~ONLY(c)
    }
    skip
}

inline draw_token(c, counter) {
    withdraw(c);
    token[c].proposed = TOKEN(c, counter);
    printf("claimant %c draws token %d\n", 'A' + c, token[c].proposed)
}

/* A claimant begins to hold when a quorum has accepted its token, in grants that still last. */
inline confirm(c) {
    group = 0;
    former_group = 0;
    for (i : 0 .. MAX_SERVERS - 1) {
        if
        :: token[c].vote[i] > 0 ->
            group = group | ONLY(i);
            former_group = former_group | (HAS_FORMER_SEAT(c, i) -> ONLY(i) : 0)
        :: else
        fi
    }
    if
    :: IS_JOINT_QUORUM(c, group, (ON(FORMER_VOTES) -> former_group : ALL)) ->
        printf("claimant %c begins with token %d\n", 'A' + c, token[c].proposed);
        check(tokens_grow, token[c].proposed > last_token);
        last_token = token[c].proposed;
        token[c].confirmed = token[c].proposed;
        withdraw(c)
    :: else
    fi
}

#define HOLDS(c) (token[c].confirmed != NONE && claimant[c].deadline > 0)

inline withdraw_for_new_voters(c) {
    if
    :: ON(WITHDRAWAL) -> withdraw(c)
    :: else
    fi
}

inline end_token(c) {
    withdraw(c);
    token[c].confirmed = NONE
}

/* After a gap in its lease, a claimant does not hold again with the same token. */
inline age_token(c) {
    for (i : 0 .. MAX_SERVERS - 1) {
        token[c].vote[i] = token[c].vote[i] - (token[c].vote[i] > 0 && ON(VOTE_EXPIRY))
    }
    if
    :: !HOLDS(c) && ON(LAPSE) -> token[c].confirmed = NONE
    :: else
    fi
}

#define MAY_DRAW(c, counter) (counter <= TOKENS && token[c].confirmed == NONE)
#define MAY_VOTE(s, c) (token[c].proposed != NONE && ACCEPTS(s, c) && IS_FREE(s, c) && MAY_GRANT(s, c))

/* The claims that carry a token. Those of leases.pml are renewals, or their votes are rejections. */
proctype token_holder(byte me) {
    do
    :: d_step { MAY_DRAW(me, 1) -> draw_token(me, 1) }
    :: d_step { MAY_DRAW(me, 2) -> draw_token(me, 2) }
    :: d_step { MAY_DRAW(me, 3) -> draw_token(me, 3) }
    :: d_step { MAY_VOTE(0, me) -> claim(me, 0); vote_on_token(0, me) }
    :: d_step { MAY_VOTE(1, me) -> claim(me, 1); vote_on_token(1, me) }
    :: d_step { MAY_VOTE(2, me) -> claim(me, 2); vote_on_token(2, me) }
    :: d_step { MAY_VOTE(3, me) -> claim(me, 3); vote_on_token(3, me) }
    :: d_step { MAY_VOTE(4, me) -> claim(me, 4); vote_on_token(4, me) }
    :: d_step { token[me].proposed != NONE && claimant[me].deadline > 0 -> confirm(me) }
    :: d_step { HOLDS(me) -> check(tokens_grow, token[me].confirmed == last_token) }
    od
}
