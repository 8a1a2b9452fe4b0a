//! A directed attack on one lease. Two holders need rare things at the right moments: the holder is
//! cut off with a lease that rests on few voters, and the others change those voters before it
//! ends.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::judge::Request;
use super::operator::set_vote;
use super::world::ChurnWorld;
use crate::catalog::Edit;
use crate::sim::fleet::files::{ITEMS, name_of};

impl ChurnWorld {
    /// Besieges the holder of an item. `seed` chooses the details.
    pub(super) fn besiege(&mut self, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let running = self.fleet.running();
        let item = ITEMS[rng.random_range(0..ITEMS.len())];
        let Some(holder) = running.iter().copied().find(|at| self.fleet.machines[*at].held.contains(item))
        else {
            return;
        };
        let others = running.iter().copied().filter(|at| *at != holder);
        let (supporters, strangers): (Vec<_>, Vec<_>) = others.partition(|_| rng.random());

        // The promises of those that it does not reach run out.
        self.fleet.note(Some(holder), || {
            format!(
                "holds {item}, and reaches only {:?}",
                supporters.iter().map(|at| name_of(*at)).collect::<Vec<_>>()
            )
        });
        self.fleet.network.cuts = strangers.iter().flat_map(|at| [(holder, *at), (*at, holder)]).collect();
        self.run_for(self.lease_ms + 500);

        let (mut inside, defectors): (Vec<_>, Vec<_>) =
            supporters.iter().partition(|_| rng.random_ratio(1, 3));
        inside.push(holder);
        let outside = [&defectors[..], &strangers].concat();
        if rng.random_ratio(1, 3) {
            // Renewals still reach everybody, but the holder learns of no set.
            self.fleet.note(Some(holder), || "gets only short datagrams".into());
            self.fleet.network.deaf_to_long = Some(holder);
        } else {
            self.fleet.partition(|at| inside.contains(&at), false);
        }
        for _ in 0..rng.random_range(1..=4) {
            let most = *[20, 900].choose(&mut rng).unwrap_or(&20);
            self.run_for(rng.random_range(0..most));
            let (Some(&at), Some(&victim)) = (outside.choose(&mut rng), inside.choose(&mut rng)) else {
                break;
            };
            let (defector, id) = (defectors.choose(&mut rng).copied().unwrap_or(at), name_of(victim));
            if self.fleet.machines[at].node.is_none() || self.fleet.machines[defector].node.is_none() {
                continue;
            }
            match rng.random_range(0..6) {
                0 => self.lose_disk(defector, 0),
                1 => self.fleet.crash(defector, 0),
                2 => {
                    self.edit(at, set_vote(&name_of(at), true), false, Request::Vote(name_of(at), true));
                }
                3 if victim != self.founders - 1 => {
                    self.edit(at, Edit::RemoveServer { id: id.clone() }, false, Request::Remove(id));
                }
                _ => {
                    self.edit(at, set_vote(&id, false), false, Request::Vote(id, false));
                }
            }
        }
        self.run_for(2 * self.lease_ms);
        self.heal();
    }
}
