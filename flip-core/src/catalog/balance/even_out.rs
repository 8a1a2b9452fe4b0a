//! The step of a round that evens out the loads of one system. [`rehome`] finds the fewest moves,
//! and the round makes as many of them as its pace and the *room* of each member allow.

use std::cmp::Reverse;

use super::{BalanceSource, Pace, Round};
use crate::base::member_stage::MemberStage;
use crate::catalog::homes::{SystemChange, rehome};

/// A round moves this part of a system's items at most, or `MIN_FAST_ROUND_SIZE` at a fast pace.
const ROUNDS_FOR_ALL_ITEMS: usize = 10;
const MIN_FAST_ROUND_SIZE: usize = 64;
/// The load of a new member grows by this factor at most in each round.
const NEWCOMER_GROWTH: usize = 8;

/// An item before the round.
struct ItemPlace {
    assignee: Option<usize>,
    may_move: bool,
    was_held: bool,
    /// It would fail on the next member too, or has just been interrupted.
    has_failed: bool,
}

/// The move of an item that a server has held.
struct Move {
    item: usize,
    from: usize,
    to: usize,
}

impl<S: BalanceSource> Round<'_, S> {
    /// Gives the items the homes that even out the loads, as far as one round may move them. Each
    /// other item gets its present server as its home.
    pub(super) fn even_out(&mut self) {
        let places: Vec<_> = (0..self.item_count()).map(|item| self.place_of(item)).collect();
        let mut loads = vec![0; self.config.servers.len()];
        for assignee in places.iter().filter(|place| !place.has_failed).filter_map(|place| place.assignee) {
            loads[assignee] += 1;
        }
        let mut room = vec![0; loads.len()];
        for &member in &self.members {
            room[member] = self.room(member, loads[member]);
        }

        let mut homes: Vec<_> = places.iter().map(|place| place.assignee).collect();
        let mut moves = Vec::new();
        for (item, to) in self.targets(&places, &self.sharing_members(&places, &loads, &room)) {
            match places[item].assignee.filter(|_| places[item].was_held) {
                Some(from) if from != to => moves.push(Move { item, from, to }),
                _ => homes[item] = Some(to),
            }
        }

        // A member on probation gets its item first. That is the one which has been on one of the
        // fullest members for longest, so that each attempt interrupts another item.
        moves.sort_by_cached_key(|&Move { item, from, to }| match self.source.stage(to) {
            MemberStage::Probation => Ok((Reverse(loads[from]), self.source.held_since(self.item_ref(item)))),
            _ => Err(()),
        });
        let mut moves_left = self.max_moves();
        for Move { item, to, .. } in moves {
            if moves_left > 0 && room[to] > 0 {
                moves_left -= 1;
                room[to] -= 1;
                homes[item] = Some(to);
            }
        }

        for (item, home) in homes.into_iter().enumerate() {
            if let Some(home) = home.filter(|home| places[item].may_move && *home != self.home(item)) {
                self.new_homes.insert(item, home);
            }
        }
    }

    fn place_of(&self, item: usize) -> ItemPlace {
        let at = self.item_ref(item);
        ItemPlace {
            assignee: self.source.assignee(at),
            may_move: self.may_move(item),
            was_held: !self.source.was_never_held(at),
            has_failed: self.source.has_failed(at),
        }
    }

    fn max_moves(&self) -> usize {
        let part = self.item_count().div_ceil(ROUNDS_FOR_ALL_ITEMS);
        match self.source.pace() {
            Pace::Halted => 0,
            Pace::Slow => part,
            Pace::Fast => part.max(MIN_FAST_ROUND_SIZE),
        }
    }

    /// Returns how many items a member with this load may take from others in this round.
    fn room(&self, member: usize, load: usize) -> usize {
        let is_established = |other: &usize| self.source.stage(*other) == MemberStage::Established;
        match self.source.stage(member) {
            MemberStage::Probation => {
                let is_barred = self.source.is_suspect(member) || self.source.has_lost_too_many(member);
                usize::from(load == 0 && !is_barred)
            }
            // No predecessor will hand over the items of a system that is new in this release.
            MemberStage::AwaitingHandover if self.members.iter().any(is_established) => 0,
            MemberStage::AwaitingHandover | MemberStage::Newcomer | MemberStage::Replacement => {
                load.max(1) * (NEWCOMER_GROWTH - 1)
            }
            MemberStage::Established => usize::MAX,
        }
    }

    /// Returns the members among which the loads are evened out. One that lacks items and may get
    /// none would lower the share of all others.
    fn sharing_members(&self, places: &[ItemPlace], loads: &[usize], room: &[usize]) -> Vec<usize> {
        // Such items need no room, because they are taken from nobody.
        let has_new_items = places.iter().any(|place| place.may_move && !place.was_held && !place.has_failed);

        let mut members = self.members.clone();
        members.retain(|member| {
            let has_share = loads[*member] * self.members.len() >= places.len();
            room[*member] > 0 || has_share || (has_new_items && !self.source.is_suspect(*member))
        });
        members
    }

    /// Returns the member for each item that may move, if the loads of `members` were even.
    fn targets(&self, places: &[ItemPlace], members: &[usize]) -> Vec<(usize, usize)> {
        let mut is_left_out = vec![false; self.config.servers.len()];
        self.members.iter().for_each(|member| is_left_out[*member] = true);
        members.iter().for_each(|member| is_left_out[*member] = false);

        // No item is really removed. `rehome` allows one balancing move for each removed item, so
        // this lets it make as many moves as it needs.
        let mut change =
            SystemChange { members: members.to_vec(), removed: places.len(), ..SystemChange::default() };
        let mut items = Vec::new();
        for (item, place) in places.iter().enumerate() {
            let is_fixed = !place.may_move || place.has_failed;
            let fixed = is_fixed.then(|| place.assignee.unwrap_or(self.home(item)));
            if fixed.or(place.assignee).is_some_and(|server| is_left_out[server]) {
                continue;
            }

            // A member that returns gets its former items back, because it may still have data of
            // them.
            let former_home = self.source.former_home(self.item_ref(item));
            let former_home =
                former_home.filter(|home| self.source.is_available(*home) && !is_left_out[*home]);
            change.before.push(former_home.or(place.assignee));
            change.fixed.push(fixed);
            items.push(item);
        }

        let mut homes = rehome(&change);
        self.follow_priorities(&change, &mut homes);

        let targets = items.into_iter().zip(homes).zip(&change.fixed);
        targets.filter(|(_, fixed)| fixed.is_none()).map(|(target, _)| target).collect()
    }

    /// Gives the items that an even split leaves over to the members with the best priorities.
    fn follow_priorities(&self, change: &SystemChange, homes: &mut [usize]) {
        let mut loads = vec![0; self.config.servers.len()];
        homes.iter().for_each(|home| loads[*home] += 1);

        let mut members = change.members.clone();
        while let Some((from, to)) = self.priority_inversion(&members, &loads) {
            // An item that moves anyway costs no further interruption.
            let movable =
                (0..homes.len()).filter(|item| homes[*item] == from && change.fixed[*item].is_none());
            let Some(item) = movable.min_by_key(|item| change.before[*item] == Some(from)) else {
                members.retain(|member| *member != from);
                continue;
            };

            homes[item] = to;
            loads[from] -= 1;
            loads[to] += 1;
        }
    }
}
