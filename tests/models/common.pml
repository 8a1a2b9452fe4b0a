/* What the models share. Servers are numbered from 0, and a group of them is a bit mask. */

#define MAX_SERVERS 5
#define ONLY(server) (1 << (server))
#define HAS(group, server) (((group) >> (server)) & 1)
#define SIZE(group) (HAS(group, 0) + HAS(group, 1) + HAS(group, 2) + HAS(group, 3) + HAS(group, 4))
#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

/* How many restarts and lost disks a run may have. */
#ifndef RESTARTS
#define RESTARTS 0
#endif
#ifndef LOSSES
#define LOSSES 0
#endif
byte restarts, losses;

/* Only a restart tells memory from disk. Where none can follow, the models let a write end at once. */
#define MAY_RESTART (restarts < RESTARTS)

/* -DOFF=NAME switches one rule or assumption off. Each model lists their names. */
#ifndef OFF
#define OFF 0
#endif
#define ON(rule) (OFF != rule)

/* Spin prints the expression of an assertion, so this makes it print the name of the property. */
inline check(property, condition) {
    property = (condition);
    assert(property);
    property = false
}
