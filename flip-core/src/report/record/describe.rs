//! Converts each [`Event`] into a [`Record`]: its kind, level, log message and fields.
//!
//! `event_record` has one arm for each event. A record is a flat struct that all events share, so
//! each arm sets only the fields that apply, and the meaning of the flag `on` depends on the kind.
//! `Record::site` and `Record::standby` create the records that have no event.

use std::borrow::Cow;

use super::EventLevel::{Debug, Error, Info, Warning};
use super::{EventLevel, Record, fractional_millis};
use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::CheckRef;
use crate::config::{Check, Config, IsolationPolicy, format_mac};
use crate::report::shell::shell_operand;

/// Returns a record with a kind, a level and a text only.
fn plain(kind: &'static str, level: EventLevel, text: impl Into<Cow<'static, str>>) -> Record {
    Record { kind: Cow::Borrowed(kind), level, text: text.into(), ..Record::default() }
}

impl Record {
    /// A site of the federation went up or down.
    ///
    /// The node fills in the sequence number and time of the record.
    #[must_use]
    pub fn site(name: &str, up: bool) -> Self {
        let record =
            if up { plain("site", Info, "site is up") } else { plain("site", Error, "site is down") };
        Self { server: Some(name.to_owned()), on: Some(up), ..record }
    }

    /// No server could take some items if their holder died, or others could take them again. The
    /// level is `info` if the cause is planned, such as a drain.
    ///
    /// `text` names the items and the reasons, and is empty if there are none any more. `is_fault`
    /// is false for a planned cause. The node fills in the sequence number and time of the record.
    #[must_use]
    pub fn standby(text: String, is_fault: bool) -> Self {
        if text.is_empty() {
            let text = "redundancy restored: items can fail over again";
            return Self { on: Some(false), ..plain("standby", Info, text) };
        }
        Self { on: Some(true), ..plain("standby", if is_fault { Warning } else { Info }, text) }
    }
}

pub(super) fn event_record(event: &Event, config: &Config) -> Record {
    match event {
        // Members.
        Event::Started { generation } => {
            let record = plain("started", Info, "started").with_server(config, config.me);
            Record { generation: Some(*generation), ..record }
        }
        Event::MemberUp { server, generation } => {
            let record = plain("member_up", Info, "member is up").with_server(config, *server);
            Record { generation: Some(*generation), ..record }
        }
        Event::MemberDown { server, generation, voters } => {
            let record = plain("member_down", Warning, "member is down").with_server(config, *server);
            let voters = voters.iter().map(|voter| config.servers[*voter].id.clone()).collect();
            Record { generation: Some(*generation), voters, ..record }
        }
        Event::MemberLeft { server, generation } => {
            let record = plain("member_left", Info, "member left").with_server(config, *server);
            Record { generation: Some(*generation), ..record }
        }
        Event::DeclaredDown { old, new } => {
            let text = "the cluster declared this server down; rejoining with a new generation";
            let record = plain("declared_down", Warning, text).with_server(config, config.me);
            Record { generation: Some(*new), old_generation: Some(*old), ..record }
        }
        Event::Isolated => {
            let text = format!("sees no quorum: {}", describe_isolation_policy(config));
            let record = plain("isolated", Warning, text).with_server(config, config.me);
            Record { quorum: Some(config.quorum as u64), ..record }
        }
        Event::QuorumSeen => {
            let record = plain("quorum_seen", Info, "sees a quorum").with_server(config, config.me);
            Record { quorum: Some(config.quorum as u64), ..record }
        }
        Event::DuplicateId { server, from } => {
            let text = "another daemon is running with the same server id";
            let record = plain("duplicate_id", Error, text).with_server(config, *server);
            let expected = Some(config.servers[*server].addr.to_string());
            Record { address: Some(from.to_string()), expected, ..record }
        }
        Event::ClockDiffers { server, ppm } => {
            let drift = describe_clock_drift(*ppm);
            let text = format!("the member's clock runs {drift}, which exceeds the drift that leases allow");
            plain("clock_differs", Warning, text).with_server(config, *server)
        }
        Event::Transport { server, transport, blocked } => {
            let spec = &config.servers[*server];
            let (level, text) = if *blocked {
                (Warning, transport.blocked(&spec.id, spec.addr))
            } else {
                (Info, transport.open(&spec.id, spec.addr))
            };
            let record = plain("transport", level, text).with_server(config, *server);
            Record { on: Some(*blocked), address: Some(spec.addr.to_string()), ..record }
        }
        Event::ConfigDiffers { server } => {
            let text = "member runs a different config and may place items differently; its votes are \
                        ignored if the server list or quorum differs";
            plain("config_differs", Error, text).with_server(config, *server)
        }
        Event::ConfigChanged { what } => plain("config_changed", Info, format!("new config: {what}")),
        Event::Outcast => {
            let text = "this server is no longer in the config: releasing all items and leaving the cluster";
            plain("outcast", Warning, text)
        }
        Event::Outside => {
            let text = "this server is not in the cluster's config, so it holds no items";
            plain("outside", Warning, text)
        }
        Event::Drained { server, drained } => {
            let text = if *drained {
                "drained: no items are assigned until flip undrain"
            } else {
                "undrained: eligible for items again"
            };
            Record { on: Some(*drained), ..plain("drained", Info, text).with_server(config, *server) }
        }
        Event::Inactive { server, reason, inactive } => {
            let record = if *inactive {
                plain("inactive", Warning, "member is inactive: no items are assigned to it")
            } else {
                plain("inactive", Info, "member cleared one of its reasons for being inactive")
            };
            let reason = Some(Cow::Owned(reason.clone()));
            Record { on: Some(*inactive), reason, ..record.with_server(config, *server) }
        }

        // The catalog.
        Event::CatalogFile { version, from, ended } => {
            let text = "this version of the config file now applies to all servers";
            let record = plain("catalog_file", Info, text);
            let by = from.map(|server| config.servers[server].id.clone());
            Record { version: Some(*version), by, ended: ended.clone(), ..record }
        }
        Event::CatalogConflict { server, version } => {
            let text = "member has a config file with the same `version` but different content; increase \
                        `version` in the config file that you want to keep, then run `flip reload` on that \
                        server";
            let record = plain("catalog_conflict", Error, text).with_server(config, *server);
            Record { version: Some(*version), ..record }
        }
        Event::CatalogInvalid { why } => {
            let text = "cannot apply the latest changes here: still running the previous config";
            Record { error: Some(why.clone()), ..plain("catalog_invalid", Error, text) }
        }
        Event::CatalogNotStored { why } => {
            let text = "cannot write to the state dir: edits are refused";
            Record { error: Some(why.clone()), ..plain("catalog_not_stored", Error, text) }
        }

        // Failure detection.
        Event::CaseOpened { server, cause } => {
            let record = plain("case_opened", Debug, "case opened").with_server(config, *server);
            Record { reason: Some(Cow::Borrowed(cause.name())), ..record }
        }
        Event::CaseClosed { server, after } => {
            let record = plain("case_closed", Debug, "suspicion cleared: member is responding")
                .with_server(config, *server);
            Record { after_ms: Some(fractional_millis(*after)), ..record }
        }
        Event::BallotCast { server, ballots, quorum } => {
            let record = plain("ballot_cast", Info, "member is not responding: voting to declare it down")
                .with_server(config, *server);
            Record { ballots: Some(*ballots as u64), quorum: Some(*quorum as u64), ..record }
        }
        Event::Abstained { server, reason } => {
            let text = "member is not responding, but the fault may be local: abstaining from the vote";
            let record = plain("abstained", Info, text).with_server(config, *server);
            Record { reason: Some(Cow::Borrowed(reason.name())), ..record }
        }

        // Items.
        Event::Item { item, from, to, reason } => {
            let (level, text) = describe_transition(*from, *to, *reason);
            let reason = Some(Cow::Borrowed(reason.name()));
            let record = plain("item", level, text).with_item(config, *item).with_server(config, config.me);
            Record { from: Some(*from), to: Some(*to), reason, ..record }
        }
        Event::HookFailed { item, action, error, failures, retry_in } => Record {
            action: Some(Cow::Borrowed(action.name())),
            error: Some(error.clone()),
            failures: Some(u64::from(*failures)),
            retry_ms: Some(fractional_millis(*retry_in)),
            ..plain("hook_failed", Warning, "hook failed").with_item(config, *item)
        },
        Event::PostFailed { system, error } => Record {
            system: Some(config.systems[*system].name.clone()),
            action: Some(Cow::Borrowed("post")),
            error: Some(error.clone()),
            ..plain("post_failed", Warning, "post hook failed")
        },
        Event::Drift { item, present, times } => {
            let text = if *present {
                "item is unexpectedly present on this host: removing it"
            } else if config.systems[item.system].has_script() {
                "item is missing: running `alive` again"
            } else {
                "item has disappeared from this host: restoring it"
            };
            let record = plain("drift", Warning, text).with_item(config, *item);
            Record { on: Some(*present), times: Some(u64::from(*times)), ..record }
        }
        Event::Usable { item, trouble: Some(problem) } => {
            let record = plain("usable", Debug, "item is unusable on this server").with_item(config, *item);
            Record { on: Some(false), error: Some(problem.clone()), ..record }
        }
        Event::Usable { item, trouble: None } => Record {
            on: Some(true),
            ..plain("usable", Info, "item is usable on this server again").with_item(config, *item)
        },
        Event::Returning { item, after } => {
            let text = "fault cleared: item will be usable again after the hold-down period";
            let record = plain("returning", Debug, text).with_item(config, *item);
            Record { after_ms: Some(fractional_millis(*after)), ..record }
        }
        Event::Lease { item, held } => {
            let text = if *held { "lease acquired" } else { "lease ended" };
            Record { on: Some(*held), ..plain("lease", Debug, text).with_item(config, *item) }
        }
        Event::Unclean { server, item, unclean } => {
            let record = if *unclean {
                let name =
                    shell_operand(config.systems[item.system].items.get(item.item).map_or("", |it| &it.name));
                let text = format!(
                    "item may still be active on the member, so failover is blocked; make sure that the item \
                     is released there, then run: flip confirm-released {name}"
                );
                plain("unclean", Error, text)
            } else {
                plain("unclean", Info, "item is confirmed as released")
            };
            Record { on: Some(*unclean), ..record.with_item(config, *item).with_server(config, *server) }
        }
        Event::CheckFailed { check, error, failures, fall } => {
            // Further failures of an unhealthy check are logged at debug level only.
            let level = if failures <= fall { Warning } else { Debug };
            // A run that could not reach a result does not count as a failure, and has zero here.
            let what = if *failures == 0 {
                "health check was inconclusive: keeping the previous result"
            } else {
                "health check failed"
            };
            let record = plain("check_failed", level, what).with_check(config, *check);
            let failures = Some(u64::from(*failures));
            Record { error: Some(error.clone()), failures, fall: Some(u64::from(*fall)), ..record }
        }
        Event::Health { check, healthy } => {
            let record = if *healthy {
                plain("health", Info, "healthy")
            } else if is_role_check(config, *check) {
                plain("health", Info, "unhealthy, as is normal for a standby")
            } else {
                plain("health", Error, "unhealthy")
            };
            Record { on: Some(*healthy), ..record.with_check(config, *check) }
        }

        // Items on the network.
        Event::Reannounced { item } => plain("reannounced", Info, "announced again").with_item(config, *item),
        Event::Kept { item } => {
            plain("kept", Info, "keeping the item: another server also held it temporarily")
                .with_item(config, *item)
        }
        Event::Confirmed { item, by } => {
            let record = plain("confirmed", Info, "announcement confirmed").with_item(config, *item);
            Record { by: Some(config.servers[*by].id.clone()), ..record }
        }
        Event::AnsweredByOther { item, by, mac } => {
            let text = "another host answers for it: address announced again";
            let record = plain("answered_by_other", Warning, text).with_item(config, *item);
            Record { by: Some(config.servers[*by].id.clone()), mac: Some(format_mac(*mac)), ..record }
        }
        Event::SameMac { item, with } => {
            let (level, text) = match with {
                Some(_) => (Warning, "another host is using this item's MAC address"),
                None => (Info, "MAC address conflict resolved"),
            };
            let record = plain("same_mac", level, text).with_item(config, *item);
            Record { on: Some(with.is_some()), error: with.clone(), ..record }
        }
        Event::StillAnswered { item, by, mac, taken } => {
            let text = if *taken {
                "another host still answers for this address, but the arp_witness timeout expired: taking \
                 over the address"
            } else {
                "another host still answers for this address: waiting before taking it over"
            };
            let record = plain("still_answered", Warning, text).with_item(config, *item);
            let by = by.map(|by| config.servers[by].id.clone());
            Record { on: Some(*taken), by, mac: Some(format_mac(*mac)), ..record }
        }
        Event::Conflict { item, with, give_up } => {
            let text = if *give_up {
                "address conflict with a host outside the cluster: releasing the address"
            } else {
                "address conflict with a host outside the cluster: address announced again"
            };
            let record = plain("conflict", Error, text).with_item(config, *item);
            Record { on: Some(*give_up), mac: Some(with.clone()), ..record }
        }

        // This process.
        Event::Reloaded { result: Ok(what) } => {
            Record { on: Some(true), ..plain("reloaded", Info, format!("reloaded: {what}")) }
        }
        Event::Reloaded { result: Err(why) } => {
            Record { on: Some(false), ..plain("reloaded", Error, format!("not reloaded: {why}")) }
        }
        Event::Asked { by, from, what, result } => {
            let (level, text) = match result {
                Ok(done) => (Info, format!("request done: {done}")),
                Err(why) => (Warning, format!("request failed: {why}")),
            };
            let record = Record { on: Some(result.is_ok()), ..plain("asked", level, text) };
            let action = Some(Cow::Owned(what.clone()));
            Record { by: Some(by.clone()), address: Some(from.clone()), action, ..record }
        }
        Event::Stalled { late } => {
            let record =
                plain("stalled", Warning, "this process was paused, suspended or starved of CPU time");
            Record { late_ms: Some(fractional_millis(*late)), ..record }
        }
        Event::Suspended { by } => Record {
            late_ms: Some(fractional_millis(*by)),
            ..plain("suspended", Warning, "this machine was suspended")
        },
        Event::KeysChanged { ids, active } => {
            let others = ids.iter().filter(|id| *id != active);
            let keys = std::iter::once(active).chain(others).map(|id| format!("{id:02x}")).collect();
            Record { keys, ..plain("keys_changed", Info, "keys changed: the first listed key is in use") }
        }
        Event::Refused { from, why } => Record {
            address: Some(from.to_string()),
            reason: Some(Cow::Borrowed(why.name())),
            ..plain("refused", Debug, "refused a datagram")
        },
    }
}

/// Returns the level and the text for a change of an item's state on this server.
fn describe_transition(from: ItemState, to: ItemState, reason: Reason) -> (EventLevel, &'static str) {
    match to {
        // This is only a debug message, because the failed link has an event of its own, once for
        // each interface.
        ItemState::Failing if reason == Reason::Unusable => (Debug, "item failed on this server"),
        // This is no error: the failed check has an event of its own, and a server that did not
        // hold the item has lost nothing.
        ItemState::Failing if reason == Reason::HealthCheck && from == ItemState::Standby => {
            (Info, "this server is not eligible for the item while its check fails")
        }
        ItemState::Failing => (Error, "item failed on this server"),
        ItemState::Unclean => (Error, "failed to release the item in time: it may still be active"),
        ItemState::Active => (Info, "item is active here"),
        ItemState::Standby if from == ItemState::Failing => {
            (Info, "this server is eligible for the item again")
        }
        ItemState::Standby => (Info, "item was released on this server"),
        ItemState::Acquiring => (Debug, "item is being acquired"),
        ItemState::Releasing => (Debug, "item is being released"),
    }
}

/// Describes the speed of a peer's clock. `ppm` is how much faster it runs than this server's
/// clock, in parts per million.
pub(crate) fn describe_clock_drift(ppm: i64) -> String {
    let percent = ppm.unsigned_abs() as f64 / 10_000.0;
    let than = if ppm < 0 { "slower" } else { "faster" };
    format!("{percent:.1} % {than} than this server's")
}

/// Describes the behaviour of the items without a quorum.
fn describe_isolation_policy(config: &Config) -> &'static str {
    let has_policy = |isolated| config.systems.iter().any(|system| system.items.has_policy(isolated));

    match (has_policy(IsolationPolicy::Drop), has_policy(IsolationPolicy::Take)) {
        (false, false) => "keeping current items, not taking over any others",
        (true, false) => {
            "releasing items with \"isolated\": \"drop\", keeping the other items, not taking over new ones"
        }
        (false, true) => {
            "keeping current items, and taking over items with \"isolated\": \"take\" that no reachable \
             server holds"
        }
        (true, true) => "applying the \"isolated\" policy of each item: keep, take or drop",
    }
}

/// Returns whether only one server passes this check at a time, as with "is the database primary".
fn is_role_check(config: &Config, at: CheckRef) -> bool {
    config.check(at).is_some_and(Check::tests_a_role)
}
