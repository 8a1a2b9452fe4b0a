//! Explains in sentences why an item is where it is.

use std::fmt::Write;

use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_core::why::{
    CandidateServer, ItemExplanation, MoveKind, MoveSummary, PlacementObstacle, PlacementReason, WaitReason,
};

use super::durations::format_millis;

/// Renders the output of `flip why`, with a trailing newline.
pub fn render(why: &ItemExplanation) -> String {
    let mut out = String::new();
    // Writing to a string does not fail.
    let _ = writeln!(out, "{} of {}, as {} sees it", why.item, why.system, why.node);
    if why.trial {
        let _ = writeln!(out, "A trial: another tool has it, and flip reports what it would do");
    }
    section(&mut out, "Now", &describe_holders(why));
    section(&mut out, "Home", &describe_home(why));
    section(&mut out, "Servers", &why.servers.iter().map(describe_candidate).collect::<Vec<_>>());
    section(&mut out, "Placement", &[describe_placement(why)]);
    section(&mut out, "Pending", &or_placeholder(describe_waits(why), "nothing: it is where it belongs"));
    section(&mut out, "Lease", &describe_lease(why));
    section(&mut out, "Open cases", &describe_cases(why));
    section(&mut out, "Last moves", &describe_moves(why));
    out
}

/// Lists what an item waits for.
pub fn describe_waits(why: &ItemExplanation) -> Vec<String> {
    why.waits.iter().map(|reason| describe_wait(reason, &why.item, &why.node)).collect()
}

/// Renders the hints of the responding server.
pub fn render_hints(status: &Status) -> String {
    let mut out = String::new();
    section(&mut out, &format!("Hints of {}", status.node), &status.hints);
    out
}

fn section(out: &mut String, title: &str, lines: &[String]) {
    if lines.is_empty() {
        return;
    }
    let _ = write!(out, "\n{title}\n");
    for line in lines {
        let _ = writeln!(out, "  {line}");
    }
}

fn or_placeholder(lines: Vec<String>, placeholder: &str) -> Vec<String> {
    if lines.is_empty() { vec![placeholder.to_owned()] } else { lines }
}

fn describe_holders(why: &ItemExplanation) -> Vec<String> {
    let mut lines: Vec<_> = why
        .holders
        .iter()
        .map(|holder| {
            let what = match holder.state {
                ItemState::Standby => "does not have it",
                ItemState::Acquiring => "is taking it",
                ItemState::Active => "holds it",
                ItemState::Releasing => "is releasing it",
                ItemState::Failing => "cannot hold it",
                ItemState::Unclean => "may still have it, though it should not",
            };
            format!("{} {what}, for {}", holder.server, format_millis(holder.since_ms))
        })
        .collect();
    if !why.holders.iter().any(|holder| holder.state == ItemState::Active) {
        lines.insert(0, "no server holds it".to_owned());
    }
    if let Some(failure) = &why.failure {
        let retry =
            failure.retry_ms.map_or_else(String::new, |ms| format!("; next try in {}", format_millis(ms)));
        lines.push(format!("its hooks failed on {}: {}{retry}", why.node, failure.error));
    }
    lines
}

fn describe_home(why: &ItemExplanation) -> Vec<String> {
    match &why.home {
        None if why.replicated => {
            vec!["none: every server that may have it holds it (\"type\": \"replicate\")".to_owned()]
        }
        None => vec!["none: no server takes part in its system".to_owned()],
        Some(home) if home.kept => {
            vec![format!("{}: it was moved there, or was there when servers or items changed", home.server)]
        }
        Some(home) if home.preferred => vec![format!("{}, as `prefer` in the config says", home.server)],
        Some(home) => vec![format!(
            "{}: it is item {} of its system, and items are distributed in turn over {}",
            home.server,
            home.place,
            home.dealt_over.join(", ")
        )],
    }
}

fn describe_candidate(candidate: &CandidateServer) -> String {
    let against: Vec<_> = candidate.against.iter().map(describe_obstacle).collect();
    let CandidateServer { server, items, .. } = candidate;
    match (candidate.eligible, &against[..]) {
        (true, []) => format!("{server} may have it (items of this system there: {items})"),
        (true, _) => {
            format!("{server} may have it, because no server is in better health ({})", against.join("; "))
        }
        (false, []) => format!("{server} may not: another server is in better health"),
        (false, _) => format!("{server} may not: {}", against.join("; ")),
    }
}

/// The fallback for a variant that has no text here yet.
const UNKNOWN_REASON: &str = "for a reason that only `flip why --json` names";

fn describe_obstacle(obstacle: &PlacementObstacle) -> String {
    match obstacle {
        PlacementObstacle::NotInSystem => "it does not take part in the system".to_owned(),
        PlacementObstacle::NotListed => "it is not in `servers` of the item or its system".to_owned(),
        PlacementObstacle::Apart { from } => format!("it has {from}, and the two must be `apart`"),
        PlacementObstacle::Down { since_ms, voters } => {
            let by =
                if voters.is_empty() { String::new() } else { format!(", agreed by {}", voters.join(", ")) };
            format!("down for {}{by}", format_millis(*since_ms))
        }
        PlacementObstacle::Left { since_ms } => format!("it was stopped {} ago", format_millis(*since_ms)),
        PlacementObstacle::OutOfReach => "it does not answer, and there is no quorum".to_owned(),
        PlacementObstacle::Drained => "drained until flip undrain".to_owned(),
        PlacementObstacle::Inactive { reasons } => {
            format!("it reports that it is not fit for items: {}", reasons.join(", "))
        }
        PlacementObstacle::Leaving => "it is shutting down".to_owned(),
        PlacementObstacle::Immature { for_ms } => {
            format!("it is warming up, and gets no items for {}", format_millis(*for_ms))
        }
        PlacementObstacle::Unhealthy { checks, trouble } => {
            let describe_check = |check: &flip_core::why::FailedCheck| match &check.error {
                Some(error) => format!("{}: {error}", check.check),
                None => check.check.clone(),
            };
            let texts: Vec<_> = trouble.iter().cloned().chain(checks.iter().map(describe_check)).collect();
            if texts.is_empty() {
                "unhealthy there".to_owned()
            } else {
                format!("unhealthy there ({})", texts.join("; "))
            }
        }
        PlacementObstacle::Unproven { returns_in_ms: Some(ms) } => {
            format!("its link there is back, and has to stay up for {}", format_millis(*ms))
        }
        PlacementObstacle::Unproven { returns_in_ms: None } => {
            "its health checks there have not finished yet".to_owned()
        }
        PlacementObstacle::Preparing { for_ms: Some(ms) } => {
            format!("its program under `notify` still runs there, for at most {}", format_millis(*ms))
        }
        PlacementObstacle::Preparing { for_ms: None } => {
            "its health checks or its program under `notify` have not finished there yet".to_owned()
        }
        PlacementObstacle::HooksFailing { error: Some(error) } => format!("its hooks fail there ({error})"),
        PlacementObstacle::HooksFailing { error: None } => "its hooks fail there".to_owned(),
        PlacementObstacle::Unclean { on } => format!("it may still be on {on}"),
        PlacementObstacle::HostHas { on } => format!("its address is set up on {on} outside of flip"),
        _ => UNKNOWN_REASON.to_owned(),
    }
}

fn describe_placement(why: &ItemExplanation) -> String {
    let to = why.wanted.join(", ");
    if let Some(stay) = why.stay.as_ref().filter(|stay| why.wanted == [stay.server.as_str()]) {
        let until = match stay.home_in_ms {
            Some(ms) => format!("and goes home in {}", format_millis(ms)),
            None => "until that server fails".to_owned(),
        };
        return format!(
            "on {to}: it stays there (\"failback\": {}) {until}; to move it now: flip move {} home",
            stay.failback, why.item
        );
    }
    match why.because {
        PlacementReason::Home => format!("on {to}, its home"),
        PlacementReason::Fewest => {
            let home = why.home.as_ref().map_or("its home", |home| home.server.as_str());
            format!("on {to}: {home} may not have it, and of the servers that may, {to} had the fewest items")
        }
        PlacementReason::Replicated => format!("on {to}: every server that may have it"),
        PlacementReason::Nobody => "nowhere: no server may have it".to_owned(),
        PlacementReason::InReach => {
            format!("on {to}: there is no quorum, and \"isolated\": \"take\" gives it to a server in reach")
        }
    }
}

fn describe_wait(reason: &WaitReason, item: &str, node: &str) -> String {
    match reason {
        WaitReason::NoQuorum { live, quorum } => {
            format!("no quorum ({live} servers up, {quorum} needed), so no item is taken")
        }
        WaitReason::Settling => {
            "waiting a moment in case more servers are down, to move everything once".to_owned()
        }
        WaitReason::NobodyMay => "no server may have it: see Servers above".to_owned(),
        WaitReason::HostHas { on } => format!(
            "its address is set up on {on} outside of flip, which takes it when the tool that set it up has \
             removed it"
        ),
        WaitReason::Unclean { on } => {
            format!(
                "it may still be on {on}: make sure that it is not, then run flip confirm-released {item}"
            )
        }
        WaitReason::Case { server, heard_by, .. } if !heard_by.is_empty() => {
            let reach = if heard_by.len() == 1 { "reaches" } else { "reach" };
            format!(
                "{server} does not answer {node}, but {} {reach} it: check the network path between {node} and {server}",
                heard_by.join(", ")
            )
        }
        WaitReason::Case { server, ballots, quorum, .. } => {
            format!("{server} does not answer: {ballots} of {quorum} ballots say that it is down")
        }
        WaitReason::NotYet { server, state } => {
            format!("{server} is to take it, and its state there is {}", state.name())
        }
        WaitReason::HookRuns { action, since_ms } => {
            format!("its {action} hook has been running for {}", format_millis(*since_ms))
        }
        WaitReason::Retry { error, in_ms } => {
            format!(
                "its hook failed ({error}); next try in {}, or now with flip retry {item}",
                format_millis(*in_ms)
            )
        }
        WaitReason::Parallel { running, limit } => {
            format!("{running} hooks of the system are running; the limit (parallel) is {limit}")
        }
        WaitReason::OtherConfig { holder } => {
            format!("{holder} has it and runs a different config: it moves when both run the same one")
        }
        WaitReason::AsksHolder { holder } => format!("{holder} has to answer before the item is moved"),
        WaitReason::WordMissing { server } => {
            format!("{server} may still hold it: its latest list of items has not arrived here")
        }
        WaitReason::PathBlocked { what } => what.clone(),
        WaitReason::StillAnswered { by, mac, since_ms, taken_in_ms } => {
            let who = by.as_ref().map_or_else(|| mac.clone(), |by| format!("{by} ({mac})"));
            format!(
                "{who} has answered for the address for {}, although its daemon is silent; takeover in {} at \
                 the latest",
                format_millis(*since_ms),
                format_millis(*taken_in_ms)
            )
        }
        WaitReason::Lease { granted, needed } => {
            format!("the lease: {granted} of {needed} voters have granted it")
        }
        WaitReason::Handover { from, to } => format!("{from} keeps it until {} has it", to.join(" or ")),
        WaitReason::Lingers { from, to } => {
            format!("{} has it, and {from} releases it as soon as clients know that", to.join(" or "))
        }
        WaitReason::VotersChanged { from, in_ms } => format!(
            "{from} keeps it for {} more: the voters have changed, and grant no new leases until then",
            format_millis(*in_ms)
        ),
        WaitReason::Releasing { from } => format!("{from} has to release it first"),
        _ => UNKNOWN_REASON.to_owned(),
    }
}

fn describe_lease(why: &ItemExplanation) -> Vec<String> {
    let Some(lease) = &why.lease else { return Vec::new() };
    let mut lines = Vec::new();
    match (lease.claimed, lease.held_for_ms) {
        (_, Some(ms)) => lines.push(format!("{} may hold it for {}", why.node, format_millis(ms))),
        (true, None) => lines.push(format!("{} asks for it and may not hold it yet", why.node)),
        (false, None) => lines.push(format!("{} does not ask for it", why.node)),
    }
    if lease.claimed {
        let by = if lease.granted.is_empty() { "no voter".to_owned() } else { lease.granted.join(", ") };
        lines.push(format!("granted by {by}; {} have to grant it", lease.needed));
    }
    for refused in &lease.refused {
        lines.push(format!("{} refuses it for {}", refused.voter, format_millis(refused.for_ms)));
    }
    if let Some(to) = &lease.promised_to {
        lines.push(format!("{} has granted it to {to}", why.node));
    }
    if let Some(ms) = lease.silent_for_ms {
        lines.push(format!("{} has just started and grants nothing for {}", why.node, format_millis(ms)));
    }
    lines
}

fn describe_cases(why: &ItemExplanation) -> Vec<String> {
    let line = |case: &flip_core::why::CaseExplanation| {
        let by =
            if case.ballots.is_empty() { String::new() } else { format!(" ({})", case.ballots.join(", ")) };
        let abstains =
            if case.abstains { "; this server casts none, because the fault may be here" } else { "" };
        format!(
            "{} for {} ({}): {} of {} ballots{by}{abstains}",
            case.server,
            format_millis(case.since_ms),
            case.cause,
            case.ballots.len(),
            case.quorum
        )
    };
    why.cases.iter().map(line).collect()
}

/// Lists the recent moves, newest first, with how long the item had no holder after a server
/// failed.
fn describe_moves(why: &ItemExplanation) -> Vec<String> {
    let before = std::iter::once(None).chain(why.moves.iter().map(Some));
    let line = |(summary, before): (&MoveSummary, Option<&MoveSummary>)| {
        let lost = before.filter(|before| summary.what == MoveKind::Came && before.what == MoveKind::Died);
        let gap = lost.map(|lost| {
            format!(", after {} without a holder", format_millis(lost.ago_ms.saturating_sub(summary.ago_ms)))
        });
        describe_move(summary) + &gap.unwrap_or_default()
    };
    let mut lines: Vec<_> = why.moves.iter().zip(before).map(line).collect();
    lines.reverse();
    lines
}

fn describe_move(summary: &MoveSummary) -> String {
    let what = match summary.what {
        MoveKind::Came => "came to",
        MoveKind::Went => "was released by",
        MoveKind::Died => "died with",
        MoveKind::Failed => "could not be held by",
        MoveKind::Stuck => "could not be released by",
    };
    let because = summary.trigger.as_ref().map_or_else(String::new, |trigger| format!(" ({trigger})"));
    format!("{} ago: {what} {}{because}", format_millis(summary.ago_ms), summary.server)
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
192.0.2.7 of ip, as a sees it

Now
  no server holds it
  a is taking it, for 40 ms

Home
  b: it is item 2 of its system, and items are distributed in turn over a, b, c

Servers
  a may have it (items of this system there: 2)
  b may not: down for 1 s, agreed by a, c
  c may not: drained until flip undrain; unhealthy there (tcp :80: refused)

Placement
  on a: b may not have it, and of the servers that may, a had the fewest items

Pending
  the lease: 1 of 2 voters have granted it

Lease
  a asks for it and may not hold it yet
  granted by a; 2 have to grant it
  c refuses it for 3 s
  a has granted it to a

Open cases
  c for 90 ms (probe_failed): 1 of 2 ballots (a)

Last moves
  1 s ago: died with b
  1 min ago: came to b (home)
";
        assert_eq!(render(&why), expected);
        let at_home =
            ItemExplanation { waits: Vec::new(), lease: None, cases: Vec::new(), moves: Vec::new(), ..why };
        let text = render(&at_home);
        assert!(text.ends_with("\nPending\n  nothing: it is where it belongs\n"), "{text}");
    }
}
