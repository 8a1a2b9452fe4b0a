//! The text of `flip why`: explains why an item is where it is.
//!
//! The node supplies the facts as an [`ItemExplanation`]. Each `describe_` function turns one part
//! of it into the lines of one section.

use std::fmt::Write;

use flip_core::event::{ItemState, Reason};
use flip_core::hint::shell_operand;
use flip_core::internal::StopProgress;
use flip_core::status::Status;
use flip_core::why::{
    CandidateServer, CaseExplanation, HomeExplanation, ItemExplanation, MoveKind, MoveSummary,
    PlacementObstacle, PlacementReason, WaitReason,
};

use super::durations::format_millis;
use super::{printable, printable_lines};

/// Renders the output of `flip why`, with a trailing newline. Unless `verbose`, it leaves out the
/// details of the protocol.
pub fn render(why: &ItemExplanation, verbose: bool) -> String {
    let mut out = String::new();
    // Writing to a string does not fail.
    let _ = writeln!(out, "{} of {}, as seen by {}", why.item, why.system, why.node);
    if why.trial {
        out += "Trial mode: another failover tool manages the item; flip only reports what it would do\n";
    }

    section(&mut out, "Now", &describe_holders(why));
    section(&mut out, "Home", &[describe_home(why)]);
    section(&mut out, "Servers", &why.servers.iter().map(describe_candidate).collect::<Vec<_>>());
    section(&mut out, "Placement", &[describe_placement(why)]);
    if why.waits.is_empty() {
        section(&mut out, "Pending", &["nothing: the item does not need to move".to_owned()]);
    } else {
        section(&mut out, "Pending", &describe_waits(why));
    }
    // The voters' refusals would look like a fault.
    if verbose || !why.waits.iter().any(|wait| matches!(wait, WaitReason::FormerHolder { .. })) {
        section(&mut out, "Lease", &describe_lease(why));
    }
    if verbose {
        section(&mut out, "Open cases", &why.cases.iter().map(describe_case).collect::<Vec<_>>());
    }
    section(&mut out, "Last moves", &describe_moves(why));
    printable_lines(&out)
}

/// Like [`render`], for an item that an operator has stopped.
pub fn render_stopped(why: &ItemExplanation) -> String {
    let mut out = format!("{} of {}, as seen by {}\n", why.item, why.system, why.node);
    section(&mut out, "Now", &describe_holders(why));
    section(&mut out, "Placement", &[format!("stopped until flip item start {}", shell_operand(&why.item))]);
    if StopProgress::of(why) != (StopProgress::Stopped { unconfirmed_on: None }) || !why.holders.is_empty() {
        section(&mut out, "Pending", &describe_waits(why));
    }
    section(&mut out, "Last moves", &describe_moves(why));
    printable_lines(&out)
}

/// Lists what an item waits for.
pub fn describe_waits(why: &ItemExplanation) -> Vec<String> {
    why.waits.iter().map(|reason| printable(&reason.describe(&why.item, &why.node))).collect()
}

/// Renders the hints of the responding server.
pub fn render_hints(status: &Status) -> String {
    let mut out = String::new();
    section(&mut out, &format!("Hints of {}", status.node), &status.hints);
    printable_lines(&out)
}

pub fn section(out: &mut String, title: &str, lines: &[String]) {
    if lines.is_empty() {
        return;
    }
    let _ = write!(out, "\n{title}\n");
    for line in lines {
        let _ = writeln!(out, "  {line}");
    }
}

fn describe_holders(why: &ItemExplanation) -> Vec<String> {
    let mut lines = Vec::new();
    for holder in &why.holders {
        let what = match holder.state {
            ItemState::Standby => "is on standby",
            ItemState::Acquiring => "is taking it",
            ItemState::Active => "holds it",
            ItemState::Releasing => "is releasing it",
            ItemState::Failing => "cannot hold it",
            ItemState::Unclean => "may have failed to release the item",
        };
        lines.push(format!("{} {what}, for {}", holder.server, format_millis(holder.since_ms)));
    }

    if !why.holders.iter().any(|holder| holder.state == ItemState::Active) {
        // A server that does not answer may well hold it.
        let mut waits = why.waits.iter();
        let is_cut_off = waits.any(|it| matches!(it, WaitReason::NoQuorum { .. } | WaitReason::Case { .. }));
        let reached = if is_cut_off { format!(" that {} reaches", why.node) } else { String::new() };
        lines.insert(0, format!("no server{reached} holds it"));
    }
    if let Some(failure) = &why.failure {
        let retry =
            failure.retry_ms.map_or_else(String::new, |ms| format!("; next try in {}", format_millis(ms)));
        let what = if failure.failures == 0 { "not active" } else { "hooks failed" };
        lines.push(format!("{what} on {}: {}{retry}", why.node, failure.error));
    }
    lines
}

fn describe_home(why: &ItemExplanation) -> String {
    match &why.home {
        None if why.replicated => {
            "none: the item runs on every eligible server (\"type\": \"replicate\")".to_owned()
        }
        None => "none: no server takes part in the item's system".to_owned(),
        Some(HomeExplanation { server, kept: true, .. }) => {
            format!("{server}: set by `flip move`, or kept from before a change to the servers or items")
        }
        Some(home) if home.preferred => format!("{}, set by `prefer` in the config", home.server),
        Some(HomeExplanation { server, place, dealt_over, .. }) => format!(
            "{server}: this is item number {place} in its system, and items are distributed round-robin \
             over {}",
            dealt_over.join(", ")
        ),
    }
}

/// Says whether a server may hold an item, and why not.
pub fn describe_candidate(candidate: &CandidateServer) -> String {
    let against: Vec<_> = candidate.against.iter().map(describe_obstacle).collect();
    let CandidateServer { server, items, .. } = candidate;
    match (candidate.eligible, &against[..]) {
        (true, []) => format!("{server} is eligible (items of this system: {items})"),
        (true, _) => {
            format!("{server} is eligible only because no server is healthier ({})", against.join("; "))
        }
        (false, []) => format!("{server} is not eligible: another server is healthier"),
        (false, _) => format!("{server} is not eligible: {}", against.join("; ")),
    }
}

/// The fallback for a variant that has no text here yet.
const UNKNOWN_REASON: &str = "see `flip why --json` for the reason";

fn describe_obstacle(obstacle: &PlacementObstacle) -> String {
    match obstacle {
        PlacementObstacle::NotInSystem => "does not take part in the system".to_owned(),
        PlacementObstacle::NotListed => "not listed in `servers` of the item or its system".to_owned(),
        PlacementObstacle::Apart { from } => {
            format!("holds {from}, which must not share a server with this item (`apart`)")
        }
        PlacementObstacle::Down { since_ms, voters } => {
            let by =
                if voters.is_empty() { String::new() } else { format!(", agreed by {}", voters.join(", ")) };
            format!("down for {}{by}", format_millis(*since_ms))
        }
        PlacementObstacle::Left { since_ms } => format!("stopped {} ago", format_millis(*since_ms)),
        PlacementObstacle::OutOfReach => "the server does not answer, and there is no quorum".to_owned(),
        PlacementObstacle::Drained => "drained until flip undrain".to_owned(),
        PlacementObstacle::Inactive { reasons } => {
            format!("reports itself as inactive: {}", reasons.join(", "))
        }
        PlacementObstacle::Leaving => "shutting down".to_owned(),
        PlacementObstacle::Immature { for_ms } => {
            format!("warming up; accepts no items for {}", format_millis(*for_ms))
        }
        PlacementObstacle::Unhealthy { checks, trouble } => {
            let mut texts: Vec<_> = trouble.iter().cloned().collect();
            for check in checks {
                texts.push(match &check.error {
                    Some(error) => format!("{}: {error}", check.check),
                    None => check.check.clone(),
                });
            }
            if texts.is_empty() {
                "unhealthy".to_owned()
            } else {
                format!("unhealthy ({})", texts.join("; "))
            }
        }
        PlacementObstacle::Unproven { returns_in_ms: Some(ms) } => {
            format!("the link has recovered, but must stay up for another {}", format_millis(*ms))
        }
        PlacementObstacle::Unproven { returns_in_ms: None } => {
            "health checks have not finished yet".to_owned()
        }
        PlacementObstacle::Preparing { for_ms: Some(ms) } => {
            format!("waiting up to {} for the `notify` program", format_millis(*ms))
        }
        PlacementObstacle::Preparing { for_ms: None } => {
            "waiting for the health checks or the `notify` program".to_owned()
        }
        PlacementObstacle::HooksFailing { error: Some(error) } => format!("hooks are failing ({error})"),
        PlacementObstacle::HooksFailing { error: None } => "hooks are failing".to_owned(),
        PlacementObstacle::Unclean { on } => format!("the item may still be on {on}"),
        PlacementObstacle::HostHas { on } => format!("the address is configured on {on} outside of flip"),
        _ => UNKNOWN_REASON.to_owned(),
    }
}

fn describe_placement(why: &ItemExplanation) -> String {
    let to = why.wanted.join(", ");
    if let Some(stay) = why.stay.as_ref().filter(|stay| why.wanted == [stay.server.as_str()]) {
        let until = match (stay.home_in_ms, stay.failback.parse()) {
            (Some(ms), _) => format!("and fails back in {}", format_millis(ms)),
            // Only the holder counts that time down.
            (None, Ok(delay_ms)) => {
                format!("until its home has been eligible for {}", format_millis(delay_ms))
            }
            (None, Err(_)) => "until that server fails".to_owned(),
        };
        return format!(
            "on {to}: the item stays (\"failback\": {}) {until}; to move it now: flip move {} home",
            stay.failback,
            shell_operand(&why.item)
        );
    }

    match why.because {
        PlacementReason::Home => format!("on {to}, its home"),
        PlacementReason::Fewest => {
            let home = why.home.as_ref().map_or("its home", |home| home.server.as_str());
            format!("on {to}: {home} is not eligible, and {to} was the eligible server with the fewest items")
        }
        PlacementReason::Replicated => format!("on {to}: the item runs on all eligible servers"),
        PlacementReason::Nobody => "nowhere: no server is eligible".to_owned(),
        PlacementReason::InReach => format!(
            "on {to}: there is no quorum, so \"isolated\": \"take\" assigns the item to a reachable \
             server"
        ),
    }
}

fn describe_lease(why: &ItemExplanation) -> Vec<String> {
    let Some(lease) = &why.lease else { return Vec::new() };
    let mut lines = vec![match (lease.claimed, lease.held_for_ms) {
        (_, Some(ms)) => format!("{} holds the lease for another {}", why.node, format_millis(ms)),
        (true, None) => format!("{} is waiting for the lease", why.node),
        (false, None) => format!("{} is not requesting the lease", why.node),
    }];

    if lease.claimed {
        let by = if lease.granted.is_empty() { "no voter".to_owned() } else { lease.granted.join(", ") };
        lines.push(format!("granted by {by}; {} grants required", lease.needed));
    }
    for refused in &lease.refused {
        let wait = format_millis(refused.for_ms);
        lines.push(format!("{} will not grant the lease for the next {wait}", refused.voter));
    }
    if let Some(to) = &lease.promised_to {
        lines.push(format!("{} has granted the lease to {to}", why.node));
    }
    if let Some(ms) = lease.silent_for_ms {
        let wait = format_millis(ms);
        lines.push(format!("{} has just started and grants no leases for another {wait}", why.node));
    }
    lines
}

fn describe_case(case: &CaseExplanation) -> String {
    let by = if case.ballots.is_empty() { String::new() } else { format!(" ({})", case.ballots.join(", ")) };
    let abstains = if case.abstains { "; this server abstains, because the fault may be local" } else { "" };
    let ballots = format!("{} of {} ballots{by}", case.ballots.len(), case.quorum);
    format!("{} for {} ({}): {ballots}{abstains}", case.server, format_millis(case.since_ms), case.cause)
}

/// Lists the recent moves, newest first, with how long the item had no holder after a server
/// failed.
fn describe_moves(why: &ItemExplanation) -> Vec<String> {
    let mut lines = Vec::new();
    let mut previous: Option<&MoveSummary> = None;
    for summary in &why.moves {
        let mut line = describe_move(summary);
        if let Some(previous) = previous
            && previous.what == MoveKind::Died
            && summary.what == MoveKind::Came
            // An item that a restarted daemon has found on its host was never away.
            && !(summary.server == previous.server && summary.trigger.as_deref().is_none_or(|it| it == "adopted"))
        {
            let gap = format_millis(previous.ago_ms.saturating_sub(summary.ago_ms));
            line += &format!(", after {gap} without a holder");
        }
        lines.push(line);
        previous = Some(summary);
    }

    lines.reverse();
    lines
}

fn describe_move(summary: &MoveSummary) -> String {
    let MoveSummary { ago_ms, server, what, trigger } = summary;
    let trigger = trigger.as_deref();
    let what = match (what, trigger) {
        // The item came from no other server. It need not be at its home.
        (MoveKind::Came, Some("home")) => "became active on",
        (MoveKind::Came, Some("adopted")) => "was still running on",
        (MoveKind::Came, Some("drift")) => "was repaired on",
        (MoveKind::Came, _) => "came to",
        (MoveKind::Went, _) => "was released by",
        (MoveKind::Died, _) => "died with",
        (MoveKind::Failed, _) => "failed on",
        (MoveKind::Stuck, _) => "could not be released by",
    };
    let cause =
        trigger.filter(|it| summary.what != MoveKind::Came || !["home", "adopted", "drift"].contains(it));
    let because = cause.map(|cause| format!(" ({})", describe_cause(cause))).unwrap_or_default();
    format!("{} ago: {what} {server}{because}", format_millis(*ago_ms))
}

/// Returns the words for the cause of a move.
pub fn describe_cause(cause: &str) -> &str {
    // Placement does not know whether the home has come back, or is a new one.
    if cause == Reason::Failback.name() { "failback or flip move" } else { cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_step_by_step() {
        let json = r#"{"node":"a","system":"ip","item":"192.0.2.7","isolated":"drop","replicated":false,
            "holders":[{"server":"a","state":"acquiring","since_ms":40}],
            "home":{"server":"b","preferred":false,"place":2,"dealt_over":["a","b","c"]},
            "servers":[
              {"server":"a","eligible":true,"against":[],"items":2},
              {"server":"b","eligible":false,"items":0,"against":[{"kind":"down","since_ms":1500,"voters":["a","c"]}]},
              {"server":"c","eligible":false,"items":1,"against":[{"kind":"drained"},
                {"kind":"unhealthy","trouble":null,"checks":[{"check":"tcp :80","error":"refused"}]}]}],
            "wanted":["a"],"because":"fewest",
            "waits":[{"kind":"lease","granted":1,"needed":2}],
            "lease":{"claimed":true,"held_for_ms":null,"needed":2,"granted":["a"],
              "refused":[{"voter":"c","for_ms":3200}],"promised_to":"a","silent_for_ms":null},
            "cases":[{"server":"c","cause":"probe_failed","since_ms":90,"ballots":["a"],"quorum":2,"abstains":false}],
            "moves":[{"ago_ms":60000,"server":"b","what":"came","trigger":"home"},
                     {"ago_ms":1500,"server":"b","what":"died","trigger":null}],
            "checks":[],"failure":null}"#;
        let why: ItemExplanation = serde_json::from_str(json).unwrap();
        let expected = "\
192.0.2.7 of ip, as seen by a

Now
  no server holds it
  a is taking it, for 40 ms

Home
  b: this is item number 2 in its system, and items are distributed round-robin over a, b, c

Servers
  a is eligible (items of this system: 2)
  b is not eligible: down for 1 s, agreed by a, c
  c is not eligible: drained until flip undrain; unhealthy (tcp :80: refused)

Placement
  on a: b is not eligible, and a was the eligible server with the fewest items

Pending
  waiting for the lease: granted by 1 of 2 voters

Lease
  a is waiting for the lease
  granted by a; 2 grants required
  c will not grant the lease for the next 3 s
  a has granted the lease to a

Open cases
  c for 90 ms (probe_failed): 1 of 2 ballots (a)

Last moves
  1 s ago: died with b
  1 min ago: became active on b
";
        assert_eq!(render(&why, true), expected);

        let waits = vec![WaitReason::NoQuorum { live: 1, quorum: 2 }];
        let text = render(&ItemExplanation { waits, ..why.clone() }, false);
        assert!(text.contains("\n  no server that a reaches holds it\n"), "{text}");

        let at_home =
            ItemExplanation { waits: Vec::new(), lease: None, cases: Vec::new(), moves: Vec::new(), ..why };
        let text = render(&at_home, false);
        assert!(text.ends_with("\nPending\n  nothing: the item does not need to move\n"), "{text}");
    }
}
