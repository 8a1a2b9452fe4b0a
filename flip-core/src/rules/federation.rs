//! The rules by which a site joins or leaves a federation. The daemon's `federation` module does
//! the I/O.
//!
//! A federation is itself a cluster, whose servers are sites. A global item is held by one site at
//! a time. Each site has a `SiteMembership`:
//!
//! | state | transition | next state |
//! | --- | --- | --- |
//! | standalone | `Found` | member |
//! | standalone | `Invite` | invited |
//! | invited | `Admitted` | member |
//! | invited | `Over`, or the timeout | standalone |
//! | member | `Review` | candidate-review |
//! | candidate-review | `Over`, or the timeout | member |
//! | member | `Leave` | leaving |
//! | leaving | `Admitted` | member |
//! | any | `Left` | standalone |
//!
//! A new site is the *candidate*. While it is added, each member is under *review*, and refuses
//! edits of items and other additions. `addition` has the coordinator that sends these transitions.

mod addition;

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

pub use self::addition::{ADDITION_TIMEOUT_MS, AdditionAction, SiteAddition};
use crate::catalog::Edit;

/// The state of one site. Times are in milliseconds since 1970, because the state outlives the site
/// leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub enum SiteMembership {
    /// It belongs to no federation.
    #[default]
    Standalone,
    /// It is invited to a federation.
    Invited {
        /// The site that invited it.
        by: String,
        /// Sites that can tell whether it belongs to the federation.
        members: Vec<SocketAddr>,
        /// When the invitation expires.
        until_ms: u64,
    },
    /// It belongs to a federation.
    Member,
    /// It belongs to a federation that is about to admit another site.
    CandidateReview {
        /// That site.
        candidate: String,
        /// When the review expires.
        until_ms: u64,
    },
    /// It gives its global items to other sites, and then leaves.
    Leaving,
}

/// A state transition of a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SiteTransition {
    /// It founds a federation with itself as the only member.
    Found,
    /// A federation invites it.
    Invite {
        /// The name that it gets there.
        name: String,
        /// The site that invites it.
        by: String,
        /// Sites that can tell whether it belongs to the federation.
        members: Vec<SocketAddr>,
        /// When the invitation expires.
        until_ms: u64,
    },
    /// Its federation is about to admit another site.
    Review {
        /// That site.
        candidate: String,
        /// When the review expires.
        until_ms: u64,
    },
    /// It is in the federation's config: newly added, or still there after an attempt to leave.
    Admitted,
    /// The addition of a candidate has completed or was rolled back.
    Over {
        /// The site that was to be added.
        candidate: String,
    },
    /// It is asked to leave its federation.
    Leave,
    /// It has left.
    Left,
}

impl SiteMembership {
    /// Returns the name of the state.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Standalone => "standalone",
            Self::Invited { .. } => "invited",
            Self::Member => "member",
            Self::CandidateReview { .. } => "candidate-review",
            Self::Leaving => "leaving",
        }
    }

    /// Returns the state at this time: an invitation or a review may have expired.
    #[must_use]
    pub fn at(self, now_ms: u64) -> Self {
        match self {
            Self::Invited { until_ms, .. } if until_ms <= now_ms => Self::Standalone,
            Self::CandidateReview { until_ms, .. } if until_ms <= now_ms => Self::Member,
            state => state,
        }
    }

    /// Returns the state after a step. `own` is the name of this site.
    ///
    /// # Errors
    /// If the state does not allow the step: one line for the operator.
    pub fn after(self, step: &SiteTransition, own: &str, now_ms: u64) -> Result<Self, String> {
        use SiteTransition::{Admitted, Found, Invite, Leave, Left, Over, Review};
        match (self.at(now_ms), step) {
            (Self::Standalone, Invite { name, .. }) if name != own => {
                Err(format!("the remote site is named {own}, not {name}"))
            }
            (Self::Standalone, Invite { by, members, until_ms, .. }) => {
                Ok(Self::Invited { by: by.clone(), members: members.clone(), until_ms: *until_ms })
            }
            (Self::Standalone | Self::Member, Found)
            | (Self::Invited { .. } | Self::Member | Self::Leaving, Admitted) => Ok(Self::Member),
            (Self::Member, Review { candidate, until_ms }) => {
                Ok(Self::CandidateReview { candidate: candidate.clone(), until_ms: *until_ms })
            }
            (Self::Invited { .. }, Over { candidate }) if candidate == own => Ok(Self::Standalone),
            (Self::CandidateReview { candidate: known, .. }, Over { candidate }) if known == *candidate => {
                Ok(Self::Member)
            }
            // A late or duplicate `Over` is ignored.
            (state, Over { .. }) => Ok(state),
            (Self::Member | Self::Leaving, Leave) => Ok(Self::Leaving),
            (_, Left) => Ok(Self::Standalone),
            (state, _) => Err(format!("site {own} {}", state.describe_refusal())),
        }
    }

    /// Describes why a request must wait or is refused.
    fn describe_refusal(&self) -> String {
        match self {
            Self::Standalone => "does not belong to a federation".to_owned(),
            Self::Invited { by, .. } => {
                format!("has a pending invitation from site {by}, which expires within a minute")
            }
            Self::Member => "already belongs to a federation".to_owned(),
            Self::CandidateReview { candidate, .. } => {
                format!("is busy adding site {candidate}; try again in a minute")
            }
            Self::Leaving => "is leaving its federation".to_owned(),
        }
    }

    /// Returns why an edit has to wait; none if it may be made. `global` is true for edits of
    /// global items, which concern all sites. `own` is the name of this site.
    #[must_use]
    pub fn refuses(&self, edit: &Edit, global: bool, own: &str) -> Option<String> {
        let adds_item = matches!(edit, Edit::SetItem { new: true, .. });
        let changes_items = matches!(
            edit,
            Edit::SetItem { .. } | Edit::ChangeItem { .. } | Edit::RemoveItem { .. } | Edit::MoveItem { .. }
        );

        let refused = match self {
            Self::Standalone => global,
            Self::Member => false,
            Self::Invited { .. } => adds_item || global,
            Self::CandidateReview { .. } => changes_items,
            Self::Leaving => adds_item && global,
        };
        refused.then(|| format!("site {own} {}", self.describe_refusal()))
    }
}

#[cfg(test)]
mod tests {

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::base::sorted_map::SortedMap;

    const NOW: u64 = 1_000;

    fn states() -> [SiteMembership; 5] {
        let until_ms = NOW + 10;
        [
            SiteMembership::Standalone,
            SiteMembership::Invited { by: "a".into(), members: Vec::new(), until_ms },
            SiteMembership::Member,
            SiteMembership::CandidateReview { candidate: "c".into(), until_ms },
            SiteMembership::Leaving,
        ]
    }

    /// The table of all states and steps: a name is the next state, and a dash a refusal.
    #[test]
    fn each_state_takes_its_steps_and_refuses_others() {
        let invite = SiteTransition::Invite {
            name: "b".into(),
            by: "a".into(),
            members: Vec::new(),
            until_ms: NOW + 10,
        };
        let steps = [
            SiteTransition::Found,
            invite,
            SiteTransition::Review { candidate: "c".into(), until_ms: NOW + 10 },
            SiteTransition::Admitted,
            SiteTransition::Over { candidate: "c".into() },
            SiteTransition::Over { candidate: "b".into() },
            SiteTransition::Leave,
            SiteTransition::Left,
        ];
        let expected = [
            "member invited - - standalone standalone - standalone",
            "- - - member invited standalone - standalone",
            "member - candidate-review member member member leaving standalone",
            "- - - - member candidate-review - standalone",
            "- - - member leaving leaving leaving standalone",
        ];
        for (state, expected) in states().into_iter().zip(expected) {
            let after = steps.iter().map(|step| match state.clone().after(step, "b", NOW) {
                Ok(next) => next.name(),
                Err(_) => "-",
            });
            assert_eq!(after.collect::<Vec<_>>().join(" "), expected, "{}", state.name());
        }
    }

    #[test]
    fn invitations_and_reviews_end_by_themselves() {
        let later = states().map(|state| state.at(NOW + 10).name());
        assert_eq!(later, ["standalone", "standalone", "member", "member", "leaving"]);
        assert_eq!(states().map(|state| state.clone().at(NOW + 9) == state), [true; 5]);
    }

    #[test]
    fn each_state_refuses_its_edits() {
        let add = Edit::SetItem { system: "ip".into(), value: "10.0.0.9".into(), new: true };
        let remove = Edit::RemoveItem { system: "ip".into(), item: "10.0.0.9".into() };
        let refused = |edit: &Edit, global| {
            states()
                .iter()
                .map(|state| u8::from(state.refuses(edit, global, "b").is_some()))
                .collect::<Vec<_>>()
        };
        assert_eq!(refused(&add, false), [0, 1, 0, 1, 0]);
        assert_eq!(refused(&remove, false), [0, 0, 0, 1, 0]);
        assert_eq!(refused(&add, true), [1, 1, 0, 1, 1]);
        assert_eq!(refused(&remove, true), [1, 1, 0, 1, 0]);
    }

    #[test]
    fn a_site_of_another_name_is_not_invited() {
        let step =
            SiteTransition::Invite { name: "x".into(), by: "a".into(), members: Vec::new(), until_ms: NOW };
        let why = SiteMembership::Standalone.after(&step, "b", NOW).unwrap_err();
        assert_eq!(why, "the remote site is named b, not x");
    }

    /// A federation in which every message can be lost, and every coordinator can die.
    struct Federation {
        now: u64,
        config: Vec<String>,
        sites: SortedMap<String, SiteMembership>,
    }

    impl Federation {
        fn step(&mut self, site: &str, step: &SiteTransition) -> Result<(), String> {
            let state = self.sites.get(site).cloned().unwrap_or_default();
            let next = state.after(step, site, self.now)?;
            self.sites.insert(site.to_owned(), next);
            Ok(())
        }

        /// Takes the steps that every site takes by itself from time to time.
        fn turn(&mut self) {
            let names: Vec<_> = self.sites.keys().cloned().collect();
            for name in names {
                let state = self.sites[&name].clone();
                // An invited site checks whether the config names it.
                if matches!(state.clone().at(self.now), SiteMembership::Invited { .. })
                    && self.config.contains(&name)
                {
                    self.step(&name, &SiteTransition::Admitted).unwrap();
                }
                // A node that the config no longer names leaves.
                if state == SiteMembership::Member && !self.config.contains(&name) {
                    self.step(&name, &SiteTransition::Left).unwrap();
                }
                // Members remove a candidate that did not arrive in time.
                if let SiteMembership::CandidateReview { candidate, until_ms } = &state
                    && *until_ms <= self.now
                    && self.sites[candidate].clone().at(self.now) != SiteMembership::Member
                {
                    self.config.retain(|other| other != candidate);
                }
                let state = state.at(self.now);
                if self.sites[&name].name() != "member" {
                    self.sites.insert(name, state);
                }
            }
        }
    }

    #[test]
    fn nothing_is_half_done_whatever_is_lost() {
        let (mut added, mut undone, mut died) = (0, 0, 0);
        for seed in 0..3_000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let members = ["a", "b", "c"].map(str::to_owned).to_vec();
            let mut sites: SortedMap<_, _> =
                members.iter().map(|name| (name.clone(), SiteMembership::Member)).collect();
            sites.insert("d".to_owned(), SiteMembership::Standalone);
            let mut federation = Federation { now: NOW, config: members.clone(), sites };
            let mut addition = SiteAddition::new("d".to_owned(), members, federation.now);
            let (loss, death) = (rng.random_range(0..40), rng.random_range(0..10));
            let end = loop {
                federation.now += rng.random_range(0..5_000);
                if rng.random_range(0..100) < death {
                    died += 1;
                    break None;
                }
                let lost = rng.random_range(0..100) < loss;
                let reach = |result: Result<(), String>| if lost { Err("lost".to_owned()) } else { result };
                let result = match addition.next() {
                    AdditionAction::End(result) => break Some(result),
                    AdditionAction::Invite => {
                        let (by, until_ms) = ("a".to_owned(), addition.until_ms);
                        let step =
                            SiteTransition::Invite { name: "d".into(), by, members: Vec::new(), until_ms };
                        // The step may be taken and only its answer lost.
                        let result = if rng.random() || !lost { federation.step("d", &step) } else { Ok(()) };
                        reach(result)
                    }
                    AdditionAction::Tell(site, step) => {
                        let result =
                            if rng.random() || !lost { federation.step(&site, &step) } else { Ok(()) };
                        reach(result)
                    }
                    AdditionAction::Dismiss(_) if lost => reach(Ok(())),
                    AdditionAction::Dismiss(step) => federation.step("d", &step),
                    AdditionAction::Enter if lost => reach(Ok(())),
                    AdditionAction::Enter => {
                        federation.config.push("d".to_owned());
                        Ok(())
                    }
                    AdditionAction::Arrive => {
                        if !lost {
                            federation.turn();
                        }
                        let here = federation.sites["d"] == SiteMembership::Member;
                        if here { Ok(()) } else { Err("it did not arrive".to_owned()) }
                    }
                    AdditionAction::Remove => {
                        federation.config.retain(|name| name != "d");
                        Ok(())
                    }
                };
                addition.done(result);
            };
            for _ in 0..3 {
                federation.now += ADDITION_TIMEOUT_MS;
                federation.turn();
            }
            let is_member = federation.sites["d"] == SiteMembership::Member;
            assert_eq!(
                is_member,
                federation.config.iter().any(|name| name == "d"),
                "seed {seed}: {:?}",
                federation.sites
            );
            for name in ["a", "b", "c"] {
                assert_eq!(
                    federation.sites[name].clone().at(federation.now),
                    SiteMembership::Member,
                    "seed {seed}"
                );
            }
            match end {
                Some(Ok(())) => {
                    assert!(is_member, "seed {seed}");
                    added += 1;
                }
                Some(Err(_)) => undone += 1,
                None => {}
            }
        }
        assert!(added > 300 && undone > 300 && died > 300, "{added} added, {undone} undone, {died} died");
    }
}
