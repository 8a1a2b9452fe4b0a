//! The rules by which the voter set changes. The sets are numbered. There is no leader and no log:
//! the voters of set n choose set n+1 by single-decree Paxos. `node::voters` sends the messages,
//! and `docs/internals/guarantees.md` has the assumptions.
//!
//! A new set is *joint* with the previous set, whose majority is needed as well, until it is
//! settled. A server that loses its stored state has forgotten its promises, and gets a new disk
//! id.
//!
//! Each change of the voters towards the goal takes these steps:
//!
//! ```text
//!  catalog ─► goal ─► next voters ─► paxos ─► set n+1, joint with n ─► settlement ─► set n+1
//! ```
//!
//! Other modules cite the rules by their numbers. The last column says where to find each.
//!
//! | rule | | in |
//! | --- | --- | --- |
//! | V1 value | Only a higher number of the same founding replaces a set; no edit or reload does. | `base::voter_set` |
//! | V2 agreement | The voters of set n choose set n+1, and answer from their disks. | [`paxos`] |
//! | V3 disk id | A server without its state is not the voter of its name until a set names its new disk. | `base::voter_set` |
//! | V4 joint quorum | Until n+1 is settled, leases, moves and edits need a majority of n as well. A set that only adds the disks of absent founders is settled at once. | `rules::lease` |
//! | V5 old claims | A voter refuses claims that name an older set, and sends its own set to the claimant. | `node::voters` |
//! | V6 settling | n+1 is settled when a quorum of n has stored it, and their promises are over. | [`settlement`] |
//! | V7 no pause | A holder keeps its deadline and its grants when it learns of a set. | `node::leases` |
//! | V8 all names | For V2 and V6, answers from all voters are a quorum too, even if some have lost their disks. So a pair can replace a lost disk. | `base::voter_set` |
//! | V9 founding | After listening for a cluster, a majority of the config's voters chooses the first set. If the config has only seeds (addresses at which to look for the cluster), the seeds first choose these founders. After a removal or an edit of a vote, all members must first report that they have no set. | `node::voters`, `rules::join::bootstrap` |
//! | V10 gate | A founding needs a vote of the seeds. A first start, a force and a recovery differ in who may be left out. | [`gate`], `node::discovery::gate` |
//! | V11 tokens | A holder begins with a fencing token that a quorum has accepted as the highest for the item. | `rules::lease::token` |
//! | V12 goal | Edits only say who is to vote. A step adds, removes or swaps one voter, but an autoscaled set goes from one to three to five. Spares that serve items come first, and are spread over zones or subnets. | [`goal`], [`spread`] |
//! | V13 hand-over | A removed voter stays until a set without it is settled. Spares replace voters that are down, and with `forget_after` those that stop. A voter without a state dir gives up its seat as it stops, and any other that stops after `forget_after`. A dead one loses it then only if the others have no state dir. | [`handover`] |
//! | V14 forgetting | With `forget_after`, the first voter removes members that stay away and have no seat. | `node::replica::forgetting` |
//! | V15 keys | Concurrent edits of different keys of an entry all count. | `catalog::patches` |
//! | V16 answers | An answer counts only for the request whose number it repeats. | `node::replica::exchange` |
//! | V17 migration | A server whose stored state has no set, because the config listed the voters, grants nothing. The first set waits until all members have reported. | `node::voters` |
//! | V18 split brain | Of two clusters that meet, one takes the other's set, and joins with its additions and removals. One with a majority never yields to one without. Holders draw tokens above those of both. | [`split_brain`], `node::discovery` |
//! | V19 recovery | A program that embeds flip goes to the gate by itself if DNS no longer lists the missing voters, or the only voter's port is closed. | `node::discovery::outage` |
//!
//! These rules keep two servers from having the lease of one item while the voters change. Each
//! claimant needs a majority of its own set, and of the previous set too while the two are joint:
//!
//! - If both claimants need a majority of the same set, these majorities share a voter. That voter
//!   has promised the item to one claimant, and refuses the other. The same holds for two sets that
//!   differ only in the added disks of absent founders (V4).
//! - Otherwise, the set after that of the older claimant has been settled. So a majority of the
//!   older set refuses that claimant (V5), and the promises that it made before are over (V6).

pub(crate) mod gate;
pub(crate) mod goal;
pub(crate) mod handover;
pub(crate) mod paxos;
pub(crate) mod settlement;
pub(crate) mod split_brain;
pub(crate) mod spread;
