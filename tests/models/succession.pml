/* One voter's promise of one item, while the holder's process is replaced under its name, or the config drops
 * that name (R2). A host has the item until its lease ends, whatever has become of its process.
 */

#define SAME_HOST  1
#define ORPHANS    2

#include "common.pml"

/* The property. */
bool one_holder;

#define LEASE 2
#define HOSTS 3
#define NOBODY 255

/* The first two hosts run under one name, and the third under another. */
#define NAME(host) ((host) / 2)

byte deadline[HOSTS];        /* the time that is left of each host's lease */
byte promised_to = NOBODY;   /* the host whose claim was granted last */
byte promised_for;
bool is_dropped;             /* the config no longer has the first name */

#define INHERITS(host) (NAME(promised_to) == NAME(host) && (promised_to == host || !ON(SAME_HOST)))
#define MAY_GRANT(host) ((promised_for == 0 || INHERITS(host)) && !(is_dropped && NAME(host) == 0))

inline grant(host) {
    promised_to = host;
    promised_for = LEASE;
    deadline[host] = LEASE;
    printf("host %d gets the item\n", host + 1);
    check(one_holder, (deadline[0] > 0) + (deadline[1] > 0) + (deadline[2] > 0) == 1)
}

#define AGED(time) ((time) - ((time) > 0))

init {
    do
    :: d_step { MAY_GRANT(0) -> grant(0) }
    :: d_step { MAY_GRANT(1) -> grant(1) }
    :: d_step { MAY_GRANT(2) -> grant(2) }
    :: d_step {
        !is_dropped ->
        is_dropped = true;
        promised_for = (ON(ORPHANS) || NAME(promised_to) != 0 -> promised_for : 0)
    }
    :: d_step {
        promised_for = AGED(promised_for);
        deadline[0] = AGED(deadline[0]);
        deadline[1] = AGED(deadline[1]);
        deadline[2] = AGED(deadline[2])
    }
    od
}
