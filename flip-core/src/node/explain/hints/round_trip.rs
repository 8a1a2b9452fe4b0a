//! Hints about a network that is too slow for the timings of the config.

use std::time::Duration;

use crate::base::time::Time;
use crate::config::Profile;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::report::hint::OperatorHint;
use crate::rules::lease::fits_round_trip;

/// How long a measured round trip counts without another answer.
const MEASUREMENT_TTL: Duration = Duration::from_secs(15);

impl Observer<'_> {
    pub(super) fn round_trip_hints(&self, now: Time) -> Vec<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let up = members.up_others(cx).into_iter().filter(|server| {
            // In a large cluster, the last answer of a server may be from a time that is over.
            members.pings.last_pong(*server).is_some_and(|at| now.since(at) < MEASUREMENT_TTL)
        });
        let mut round_trips: Vec<_> =
            up.filter_map(|server| Some((members.pings.measured(server)?.lasting(), server))).collect();
        round_trips.sort_unstable();

        let slowest = round_trips.last().copied();
        let mut to_voters = round_trips.into_iter().filter(|(_, server)| cx.config.voters.contains(server));
        let other_voters_needed = cx.config.quorum - usize::from(cx.is_voter());
        let to_quorum = other_voters_needed.checked_sub(1).and_then(|last| to_voters.nth(last));

        let profile = slowest.and_then(|(round_trip, server)| self.profile_hint(round_trip, server));
        profile.into_iter().chain(to_quorum.and_then(|(round_trip, _)| self.lease_hint(round_trip))).collect()
    }

    fn profile_hint(&self, round_trip: Duration, server: usize) -> Option<OperatorHint> {
        let config = &self.base.cx.config;
        if round_trip < config.timing.ping_timeout {
            return None;
        }

        let id = &config.servers[server].id;
        let problem = format!(
            "the round trip to {id} is {} ms, and `ping_timeout` is only {} ms, so one of the two may be declared \
             down",
            round_trip.as_millis(),
            config.timing.ping_timeout.as_millis()
        );
        // A quarter of the timeout is left for the jitter.
        let mut profiles = Profile::NAMES.iter().rev();
        let setting = match profiles.find(|(_, profile)| round_trip < profile.timing(1).window()) {
            Some((name, _)) => format!(r#""profile": "{name}""#),
            None => format!(r#""ping_timeout": "{}s""#, 2 * round_trip.as_secs()),
        };
        Some(OperatorHint::new(problem).act(format!("look for a full link, or set {setting}")))
    }

    fn lease_hint(&self, round_trip: Duration) -> Option<OperatorHint> {
        let LowerLayers { cx, leases, .. } = self.base;
        let is_own_lease = |at| self.base.needs_lease(at) && cx.config.takes_part(cx.config.me, at.system);
        if fits_round_trip(leases.lease, round_trip) || !cx.item_refs().any(is_own_lease) {
            return None;
        }

        let problem = format!(
            "the round trip to a quorum of voters is {} ms, which is too long to renew a lease of {} ms in time",
            round_trip.as_millis(),
            leases.lease.as_millis()
        );
        let seconds =
            (1..).find(|seconds| fits_round_trip(Duration::from_secs(*seconds), round_trip * 4 / 3))?;
        Some(OperatorHint::new(problem).act(format!(r#"look for a full link, or set "lease": "{seconds}s""#)))
    }
}
