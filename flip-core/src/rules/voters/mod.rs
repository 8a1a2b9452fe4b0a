//! The rules by which the voter set changes. The *voters* are the servers whose majority grants
//! leases and declares servers down. Their sets are numbered. There is no leader and no log: the
//! voters of set n choose set n+1 by single-decree Paxos. `node::voters` sends the messages, and
//! `docs/internals/guarantees.md` has the assumptions.
//!
//! - A *founding* is the sequence of sets that began with one bootstrap. The *founders* are the
//!   voters of its first set.
//! - A *seat* is a voter's place in a set, and a *spare* is a server that may get one.
//! - A server *claims* the lease of an item, and each voter that grants it makes a *promise* to
//!   grant it to nobody else for a time.
//! - A new set is *joint* with the previous set, whose majority is needed as well, until it
//!   is *settled*.
//!
//! A change takes these steps:
//!
//! ```text
//!  catalog ─► goal ─► next voters ─► paxos ─► set n+1, joint with n ─► settlement ─► set n+1
//! ```
//!
//! | rule | | in |
//! | --- | --- | --- |
//! | V1 value | Only a higher number of the same founding replaces a set; no edit or reload does. | `base::voter_set` |
//! | V2 agreement | The voters of set n choose set n+1, and answer from their disks. | [`paxos`] |
//! | V3 disk id | A server without its state is not the voter of its name until a set names its new disk. | `base::voter_set` |
//! | V4 joint quorum | Until n+1 is settled, leases, moves and edits need a majority of n as well. A set that only adds the disks of absent founders is settled at once. | `rules::lease` |
//! | V5 old claims | A voter refuses claims that name an older set, and sends its own. | `node::voters` |
//! | V6 settling | n+1 is settled when a quorum of n has stored it, and their promises are over. | [`settlement`] |
//! | V7 no pause | A holder keeps its deadline and its grants when it learns of a set. | `node::leases` |
//! | V8 all names | For V2 and V6, the answers of all names are a quorum too, whatever their disks. | `base::voter_set` |
//! | V9 founding | After listening for a cluster, a majority of the config's voters chooses the first set. Seeds first choose these founders. After a removal or an edit of a vote, all members must first report that they have no set. | `node::voters`, `rules::join::bootstrap` |
//! | V10 force | Without a quorum, `--force` or an edited file founds anew, and prevails. | `node::voters` |
//! | V11 tokens | A holder begins with a token that a quorum has accepted as the highest. | `rules::lease::token` |
//! | V12 goal | Edits only say who is to vote. A step adds, removes or swaps one voter. Spares are spread over zones or subnets. | [`goal`], [`spread`] |
//! | V13 hand-over | A removed voter stays until a set without it is settled. Spares replace voters that are down, and with `forget_after` those that stop. | [`handover`] |
//! | V14 forgetting | With `forget_after`, the first voter removes members that stay away and have no seat. | `node::replica::forgetting` |
//! | V15 keys | Concurrent edits of different keys of an entry all count. | `catalog::patches` |
//! | V16 answers | An answer counts only for the request whose number it repeats. | `node::replica::exchange` |
//! | V17 upgrade | Beside an older release, all follow rule R9. The catalog has a copy of the voters for that. | `node::voters` |
//! | V18 split brain | Of two clusters that meet, one takes the other's set, and joins with its items. Holders draw tokens above those of both. | [`split_brain`], `node::discovery` |
//! | V19 recovery | A member of the library founds anew if the missing voters are gone: by its program's word, by DNS, or by a closed port. | `node::discovery::recovery` |
//!
//! Two claimants that count a common set share a voter, which has promised the item to one of them.
//! Otherwise a settled set lies between theirs: a majority has stopped granting the older claims
//! (V5), and what it had granted is over (V6). A set that only adds disks counts as common with the
//! one before.

pub(crate) mod goal;
pub(crate) mod handover;
pub(crate) mod paxos;
pub(crate) mod settlement;
pub(crate) mod split_brain;
pub(crate) mod spread;
