//! Translates the state of an item into the four states of LINK
//! (<https://github.com/Scalingo/link>), another failover tool. The status has both, for users who
//! come from LINK.
//!
//! | LINK | flip |
//! | --- | --- |
//! | `BOOTING` | not placed since the daemon's start, and no check fails; leftovers stay |
//! | `ACTIVATED` | held here, or being acquired |
//! | `STANDBY` | held by another server or by none |
//! | `FAILING` | kept away from this server by its checks or hooks |
//!
//! The events of LINK correspond to these in flip: `elected` means that placement puts the item
//! here, and `demoted` that it puts it elsewhere. `fault` means that there is no quorum;
//! `"isolated": "take"` then behaves like LINK. `health_check_fail` and `health_check_success` are
//! `fall` failures and `rise` successes in a row. There are two intended differences: an item is
//! not activated before its checks have completed once since the start, and LINK's `fault` is the
//! opinion of one server, while flip needs a quorum to declare a server down.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::base::event::ItemState;

/// A state of an item in LINK.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = LinkState))]
#[serde(rename_all = "UPPERCASE")]
pub enum LinkCompatState {
    /// The item was not placed yet.
    Booting,
    /// The item is here.
    Activated,
    /// The item is not here.
    Standby,
    /// The item may not be here.
    Failing,
}

impl LinkCompatState {
    /// Returns the state in LINK for an item with this state on this node. `undecided` is true if
    /// the daemon has neither placed nor moved the item since its start.
    #[must_use]
    pub const fn of(state: ItemState, undecided: bool) -> Self {
        match state {
            ItemState::Failing | ItemState::Unclean => Self::Failing,
            ItemState::Standby | ItemState::Active if undecided => Self::Booting,
            ItemState::Acquiring | ItemState::Active => Self::Activated,
            ItemState::Standby | ItemState::Releasing => Self::Standby,
        }
    }

    /// Returns the name of the state in LINK.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Booting => "BOOTING",
            Self::Activated => "ACTIVATED",
            Self::Standby => "STANDBY",
            Self::Failing => "FAILING",
        }
    }
}

impl fmt::Display for LinkCompatState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::LinkCompatState::{Activated, Booting, Failing, Standby};
    use super::*;
    use crate::config::{Config, IsolationPolicy};
    use crate::interface::Input;
    use crate::io::Command;
    use crate::testing::cluster::{CheckAnswer, ITEM, MS, TestCluster};

    const EVENTS: [&str; 5] = ["fault", "elected", "demoted", "health_check_fail", "health_check_success"];

    /// The table of LINK itself, with the BOOTING of its version 1.6.
    const TABLE: [(LinkCompatState, [LinkCompatState; 5]); 4] = [
        (Booting, [Activated, Activated, Standby, Failing, Booting]),
        (Activated, [Activated, Activated, Standby, Failing, Activated]),
        (Standby, [Activated, Activated, Standby, Failing, Standby]),
        (Failing, [Failing, Failing, Failing, Failing, Standby]),
    ];

    /// Two servers and an arbiter that behave like LINK: a server without a quorum takes every item
    /// that it cannot see held. The item's home is the first server.
    fn config(config: &mut Config) {
        config.servers[2].systems.clear();
        config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Take;
        let check = &mut config.systems[0].items.edit(0).checks[0];
        (check.interval, check.timeout, check.fall) = (MS(100), MS(50), 2);
    }

    /// Returns a cluster in which the item has this state on a server, and that server.
    fn arrange(state: LinkCompatState, event: &str) -> (TestCluster, usize) {
        let server = usize::from(state != Activated);
        let mut cluster = TestCluster::new("abc", config);
        if state == Booting {
            // The other servers run. This one has just been started and reaches none of them.
            cluster.run(MS(2000));
            cluster.cut_off(&[server]);
            cluster.restore(server);
            cluster.feed(server, Input::Timeout);
            cluster.run(MS(60));
        } else {
            if state == Failing {
                cluster.effects.check_answers[server] = CheckAnswer::Sick;
            }
            cluster.run(MS(3000));
        }
        assert_eq!(cluster[server].link_state(ITEM), state, "arranged for {event}");
        (cluster, server)
    }

    fn happen(cluster: &mut TestCluster, server: usize, event: &str) {
        let drain = |cluster: &mut TestCluster, server: usize| {
            let id = if server == 0 { "a" } else { "b" };
            // The command goes to a server that reaches the others.
            cluster.ask(2, Command::Drain { server: id.into() });
        };
        match event {
            "fault" => cluster.cut_off(&[server]),
            "elected" => {
                drain(cluster, 1 - server);
                cluster.reconnect(server);
            }
            "demoted" => {
                drain(cluster, server);
                cluster.reconnect(server);
            }
            "health_check_fail" => cluster.effects.check_answers[server] = CheckAnswer::Sick,
            _ => cluster.effects.check_answers[server] = CheckAnswer::Well,
        }
    }

    #[test]
    fn every_cell_of_links_table() {
        for (state, expected) in TABLE {
            for (event, expected) in EVENTS.into_iter().zip(expected) {
                let (mut cluster, server) = arrange(state, event);
                let runs = cluster.effects.check_times[server].len();
                happen(&mut cluster, server, event);
                // It takes a while until a fault is detected. A booting server that reaches nobody
                // must not wait long enough for one.
                let checks = event.starts_with("health");
                cluster.run(if state == Booting && checks { MS(250) } else { MS(6000) });
                let found = cluster[server].link_state(ITEM);
                assert_eq!(found, expected, "{state} and {event}: {:?}", cluster.states());
                assert!(cluster.effects.check_times[server].len() > runs, "checks ran on");
            }
        }
    }

    #[test]
    fn words_are_links() {
        for (state, word) in
            [(Booting, "BOOTING"), (Activated, "ACTIVATED"), (Standby, "STANDBY"), (Failing, "FAILING")]
        {
            assert_eq!(state.to_string(), word);
            assert_eq!(serde_json::to_string(&state).expect("a word"), format!("\"{word}\""));
        }
    }
}
