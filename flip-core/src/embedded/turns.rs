//! Keeps members of the library that start at once from all writing the same large system into the
//! cluster's config. Each member declares the same system, and each change of the config costs
//! every member a pass through all items. So if `Declaration::needs_turns` is true, the writes come
//! in this order:
//!
//! 1. The first member writes the system, without items. The others wait (`system_delay`).
//! 2. Each member adds the system to its own entry in the list of servers.
//! 3. When no further member has come for a while, the first member writes the items. The others
//!    wait (`ItemTurn::is_due`).
//!
//! If the first member does not write, later members step in. They do so in groups that double in
//! size (`turn_number`), so that few write at once, and none waits for long.

use std::time::Duration;

use super::Declaration;
use crate::config::Config;

/// All members may write at once while `missing items * members` is at most this.
const MAX_WRITES_WITHOUT_TURNS: usize = 4_096;

/// How long a group of members has to write the system.
const SYSTEM_WRITE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a group has to write the items: `ITEMS_WRITE_TIMEOUT + PER_ITEM_WRITE_TIMEOUT * items`.
const ITEMS_WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const PER_ITEM_WRITE_TIMEOUT: Duration = Duration::from_micros(500);

/// No more members are expected after this long without a new one. It is longer than the delay
/// after which a server that could not join tries again.
const QUIET_PERIOD: Duration = Duration::from_millis(1200);
/// Members that come later than this do not delay the items.
const MAX_GATHERING_TIME: Duration = Duration::from_secs(15);

impl Declaration<'_> {
    /// Returns whether the cluster lacks so many items that members take turns.
    #[must_use]
    pub fn needs_turns(&self, config: &Config) -> bool {
        let present = self.existing_system(config).map_or(0, |system| system.items.len());
        let missing = self.items.len().saturating_sub(present);
        missing * config.servers.len() > MAX_WRITES_WITHOUT_TURNS
    }

    /// Returns how long this member waits for another member to write the system, before it writes
    /// the system itself.
    #[must_use]
    pub fn system_delay(&self, config: &Config) -> Duration {
        if self.existing_system(config).is_some() {
            Duration::ZERO
        } else {
            SYSTEM_WRITE_TIMEOUT * turn_number(config.me)
        }
    }
}

/// A member's wait for another one to write the items of a system.
#[derive(Default)]
pub struct ItemTurn {
    server_count: usize,
    /// The number of servers that have declared the system.
    declared_count: usize,
    /// How long this member had waited when one of these numbers last changed.
    last_change_at: Duration,
}

impl ItemTurn {
    /// Returns whether this member's wait is over after it has `waited` for this long: its turn to
    /// write the items has come, or so few items are missing that no turns are needed. Call it
    /// repeatedly with the latest config. `is_up` says whether the server with an id is up.
    pub fn is_due(
        &mut self,
        declaration: &Declaration<'_>,
        config: &Config,
        is_up: impl Fn(&str) -> bool,
        waited: Duration,
    ) -> bool {
        let system = config.systems.iter().position(|system| system.name == declaration.name);
        let has_declared = |server: &usize| system.is_some_and(|system| config.takes_part(*server, system));

        let server_count = config.servers.len();
        let declared_count = (0..server_count).filter(has_declared).count();
        // A new member restarts the quiet period, but only during the first `MAX_GATHERING_TIME`.
        if server_count != self.server_count || declared_count != self.declared_count {
            self.server_count = server_count;
            self.declared_count = declared_count;
            self.last_change_at = waited.min(MAX_GATHERING_TIME);
        }

        // Only earlier members that are up and have declared the system can be expected to write.
        let earlier_writers =
            (0..config.me).filter(has_declared).filter(|server| is_up(&config.servers[*server].id));
        let turn_length = ITEMS_WRITE_TIMEOUT + PER_ITEM_WRITE_TIMEOUT * declaration.items.len() as u32;
        let due = self.last_change_at + QUIET_PERIOD + turn_length * turn_number(earlier_writers.count());

        waited >= due || !declaration.needs_turns(config)
    }
}

/// Returns how many turns a member waits, by the number of members before it: 0, 1, 2, 2, 3, 3, 3,
/// 3, 4 and so on.
const fn turn_number(members_before: usize) -> u32 {
    usize::BITS - members_before.leading_zeros()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::embedded::DeclarationKind;
    use crate::testing;

    const STEP: Duration = Duration::from_millis(100);

    /// Returns for how many steps a member waits for 4,000 items. `config_at` gets the number of
    /// the step.
    fn steps_waited(config_at: impl Fn(u32) -> Config, is_up: impl Fn(&str) -> bool) -> u32 {
        let items = vec![String::new(); 4000];
        let declaration = Declaration {
            name: "test",
            kind: DeclarationKind::Shards,
            items: &items,
            replaces: None,
            is_replicated: false,
            member: crate::embedded::DeclaringMember::default(),
        };

        let mut turn = ItemTurn::default();
        let is_due = |step: &u32| turn.is_due(&declaration, &config_at(*step), &is_up, STEP * *step);
        (0..1000).find(is_due).expect("its turn comes")
    }

    #[test]
    fn members_step_in_by_groups_and_do_not_wait_for_those_that_are_down() {
        let waits =
            ["a", "b", "c", "d", "e"].map(|me| steps_waited(|_| testing::config("abcde", me), |_| true));
        assert_eq!(waits, [12, 62, 112, 112, 162]);

        assert_eq!(steps_waited(|_| testing::config("abcde", "b"), |id| id != "a"), 12);
    }

    #[test]
    fn members_that_keep_coming_delay_the_items_only_for_a_while() {
        let growing_until = |last: u32| {
            move |step: u32| testing::config(if step.min(last).is_multiple_of(2) { "ab" } else { "abc" }, "a")
        };
        assert_eq!(steps_waited(growing_until(30), |_| true), 42);
        assert_eq!(steps_waited(growing_until(u32::MAX), |_| true), 162);
    }

    #[test]
    fn the_wait_ends_when_another_member_has_written_the_items() {
        let config_at = |step| {
            let mut config = testing::config("abc", "c");
            config.systems[0].items = testing::items(if step < 20 { 0 } else { 4000 });
            config
        };
        assert_eq!(steps_waited(config_at, |_| true), 20);
    }
}
