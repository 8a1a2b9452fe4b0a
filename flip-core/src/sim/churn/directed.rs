//! Directed cases: each makes one rule of the agreement the only thing that keeps a promise. Random
//! faults seldom fall into the few milliseconds in which these rules matter.

use super::draw::ChurnStep;
use super::judge::Request;
use super::operator::set_vote;
use super::world::ChurnWorld;
use super::{ChurnCase, ChurnPlan};
use crate::catalog::Edit;
use crate::sim::fleet::files::name_of;

/// The voter that proposes first.
const PROPOSER: usize = 0;

#[derive(Clone, Copy, Debug)]
pub enum DirectedFault {
    /// Only the proposer learns that its set was chosen, and the others get another goal (V2).
    ChoiceUnknown,
    /// The same, and all acceptors lose power at that moment (V2).
    AcceptorsCrash,
    /// A proposal arrives after a rival's was chosen (V2).
    LateAccept,
    /// A holder is cut off, and the voter on which its lease rests helps to replace it (V4).
    HolderCutOff,
    /// The same, but that voter still gets the holder's renewals (V5).
    HolderDeaf,
    /// An edit is on a majority of the former voters, and the new ones cannot store it (V6).
    EditOnFormerVoters,
}

impl ChurnCase {
    /// Returns the directed cases. The seed draws only their latencies and clocks.
    #[must_use]
    pub fn directed(seed: u64) -> Vec<Self> {
        let founders_and_faults = [
            (5, DirectedFault::ChoiceUnknown),
            (5, DirectedFault::AcceptorsCrash),
            (5, DirectedFault::LateAccept),
            (3, DirectedFault::HolderCutOff),
            (3, DirectedFault::HolderDeaf),
            (5, DirectedFault::EditOnFormerVoters),
        ];
        let case = |(founders, fault)| Self {
            plan: ChurnPlan { seed, founders, is_migrating: false, lease_ms: 4000, forget_after_ms: None },
            steps: vec![(ChurnStep::Rest, 0), (ChurnStep::Directed(fault), 0)],
        };
        founders_and_faults.map(case).into()
    }
}

impl ChurnWorld {
    pub(super) fn inject(&mut self, fault: DirectedFault) {
        match fault {
            DirectedFault::ChoiceUnknown => self.hide_choice(false),
            DirectedFault::AcceptorsCrash => self.hide_choice(true),
            DirectedFault::LateAccept => self.delay_accept(),
            DirectedFault::HolderCutOff => self.replace_holder(false),
            DirectedFault::HolderDeaf => self.replace_holder(true),
            DirectedFault::EditOnFormerVoters => self.change_voters_beside_full_disks(),
        }
    }

    fn ask_for_vote(&mut self, at: usize, server: usize, votes: bool) {
        self.edit(at, set_vote(&name_of(server), votes), false, Request::Vote(name_of(server), votes));
    }

    /// Takes the vote of a second one of five voters. One edit has to do it: a second edit would come
    /// only after the next proposal, because each waits a moment for a server that does not answer.
    fn change_goal(&mut self) {
        self.ask_for_vote(1, 3, false);
    }

    /// Runs until a machine has chosen a set, which is cut off before it can tell anybody.
    fn await_hidden_choice(&mut self) {
        self.fleet.network.isolates_chooser = true;
        for _ in 0..20_000 {
            if self.fleet.network.isolates_chooser {
                self.run_for(1);
            }
        }
        assert!(!self.fleet.network.isolates_chooser || self.fleet.has_failed(), "no set was chosen");
    }

    fn hide_choice(&mut self, acceptors_crash: bool) {
        if acceptors_crash {
            self.fleet
                .machines
                .iter_mut()
                .for_each(|machine| machine.write_time = machine.write_time.map(|it| it * 50));
        }
        self.ask_for_vote(PROPOSER, 4, false);
        self.await_hidden_choice();
        if acceptors_crash {
            self.heal();
            self.fleet.partition(|at| at == PROPOSER, false);
            (1..5).for_each(|at| self.fleet.crash(at, 0));
            self.run_for(2000);
        }
        self.change_goal();
        self.run_for(3 * self.lease_ms);
    }

    fn delay_accept(&mut self) {
        self.fleet.network.sends_only_short = Some(PROPOSER);
        self.ask_for_vote(1, 4, false);
        let has_accepted = |world: &Self| {
            world.fleet.machines[PROPOSER]
                .disk
                .voter_state()
                .is_some_and(|state| state.acceptor.accepted.is_some())
        };
        assert!(self.run_until(5000, has_accepted), "the first voter has not proposed");
        self.change_goal();
        self.await_hidden_choice();
        self.fleet.network.sends_only_short = None;
        self.run_for(self.lease_ms);
    }

    fn replace_holder(&mut self, is_deaf: bool) {
        let spare = self.join(0);
        self.end();
        let holder =
            (0..2).find(|at| !self.fleet.machines[*at].held.is_empty()).expect("founders have items");
        let (supporter, stranger) = (1 - holder, 2);
        self.fleet.network.cuts =
            [stranger, spare].into_iter().flat_map(|at| [(holder, at), (at, holder)]).collect();
        self.run_for(self.lease_ms + 500);
        let id = name_of(holder);
        if is_deaf {
            self.fleet.network.deaf_to_long = Some(holder);
            self.ask_for_vote(supporter, holder, false);
        } else {
            self.fleet.partition(|at| at == holder, false);
            self.edit(supporter, Edit::RemoveServer { id: id.clone() }, false, Request::Remove(id));
        }
        self.run_for(4 * self.lease_ms);
    }

    fn change_voters_beside_full_disks(&mut self) {
        for machine in &mut self.fleet.machines[3..] {
            machine.is_catalog_full = true;
        }
        self.ask_for_vote(PROPOSER, 2, false);
        let is_joint =
            |world: &Self| world.fleet.machines[PROPOSER].voter_set().is_some_and(|set| !set.is_settled());
        assert!(self.run_until(5000, is_joint), "the voters have not changed");
        if self.run_until(3 * self.lease_ms, |world| !is_joint(world)) {
            self.fleet
                .fail("P9", "a set is settled, and only two of its four voters have the last edit".into());
        }
    }
}
