//! `flip trial end` and `flip trial begin`: hand the addresses over between another tool, such as
//! keepalived, and flip without an outage. They change the [`TrialStage`] of the systems:
//!
//! ```text
//! end:    OtherTool -> Both -> (the operator stops the other tool)  -> Flip
//! begin:  Flip      -> Both -> (the operator starts the other tool) -> OtherTool
//! ```
//!
//! A `TrialSwitchover` evaluates a status for some items. Its `against_` methods list objections:
//! `against_servers` the servers that are not ready, `against_other` the items that the other tool
//! does not hold on exactly one server, and `against_flip` the same for flip.

use std::env;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use flip_core::internal::trial::TrialSwitchover;
use flip_core::status::{ItemStatus, Status};
use serde_json::{Value, json};

use crate::cli::{ClientArgs, TrialArgs, TrialCommand};
use crate::client::{ApiClient, next_status, parse_response};
use crate::commands::edit::send_edits_quietly;
use crate::shared::outcome::{Failure, Outcome};

/// How long a majority of the voters may take to save an edit.
const EDIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long flip may take to add its copies, and the other tool to have all addresses again.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other tool has to look stopped, or started, before flip believes it: a keepalived
/// that misses its master takes over within four advertisements.
const STABILITY_WINDOW: Duration = Duration::from_secs(5);
/// Tools that can hold addresses, by the names of their program and their service.
const TOOLS: [&str; 5] = ["keepalived", "vippy", "wackamole", "ucarp", "yaim"];

/// The tool that has the addresses of a system.
#[derive(Clone, Copy)]
enum TrialStage {
    /// The other tool holds the addresses, and flip only observes. An item's status has `trial`.
    OtherTool,
    /// flip keeps an unannounced copy of each address too. An item's status has `both`.
    Both,
    Flip,
}

impl TrialStage {
    /// Returns the value of the system's key `trial`. In an edit, `null` removes the key.
    fn value(self) -> Value {
        match self {
            Self::OtherTool => json!(true),
            Self::Both => json!("both"),
            Self::Flip => Value::Null,
        }
    }
}

pub fn run(command: TrialCommand) -> Outcome {
    match command {
        TrialCommand::End(args) => end(&args),
        TrialCommand::Begin(args) => begin(&args),
    }
}

/// Hands the addresses to flip.
fn end(args: &TrialArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    let status: Status = client.get("/v1/status")?;

    // Let flip add its copies, unless an interrupted run has done so.
    let in_trial = TrialSwitchover::new(&status, |item| item.trial && is_selected(args, item));
    if !in_trial.is_empty() {
        ensure_no_objections([in_trial.against_servers(), in_trial.against_other()].concat())?;
        // `stays` pins each item to the server on which the other tool has it.
        let edits = [in_trial.edits(&TrialStage::Both.value()), in_trial.stays()].concat();
        send_edits_quietly(&client, &edits, EDIT_TIMEOUT)?;
    } else if TrialSwitchover::new(&status, |item| item.both && is_selected(args, item)).is_empty() {
        return Err(anyhow!("no trial is in progress: flip already holds the addresses").into());
    }

    let is_in_both = |item: &ItemStatus| item.both && is_selected(args, item);
    let status = wait_for_status(
        &args.daemon,
        Some(TAKEOVER_TIMEOUT),
        |status| has_all_copies(&TrialSwitchover::new(status, is_in_both)),
        |_| None,
    )?;
    let switchover = TrialSwitchover::new(&status, is_in_both);

    let other_tool_has_addresses = !switchover.others().is_empty();
    if other_tool_has_addresses {
        ask_to_stop_tool(&status, &switchover.without_copy());
    }

    // The other tool must stay away for a while: a host on which it still runs may take over an
    // address from a host on which it was stopped.
    let status = wait_until_stable(
        &args.daemon,
        |status| is_flip_alone(&TrialSwitchover::new(status, is_in_both)),
        |status| describe_other_holders(&TrialSwitchover::new(status, is_in_both)),
    )?;

    let edits = TrialSwitchover::new(&status, is_in_both).edits(&TrialStage::Flip.value());
    send_edits_quietly(&client, &edits, EDIT_TIMEOUT)?;
    print_line("the trial is over: flip now manages all addresses");
    Ok(ExitCode::SUCCESS)
}

fn has_all_copies(switchover: &TrialSwitchover) -> bool {
    !switchover.is_empty() && switchover.without_copy().is_empty()
}

/// Returns whether the other tool has given up all addresses, and flip can serve them.
fn is_flip_alone(switchover: &TrialSwitchover) -> bool {
    switchover.others().is_empty() && switchover.against_flip().is_empty()
}

fn describe_other_holders(switchover: &TrialSwitchover) -> Option<String> {
    let others = switchover.others().join(" and ");
    (!others.is_empty()).then(|| format!("the previous failover tool still holds addresses on {others}"))
}

/// Tells the operator to stop the other tool. `without_copy` are the items whose addresses flip
/// could not add in advance.
fn ask_to_stop_tool(status: &Status, without_copy: &[&str]) {
    let names = without_copy.join(", ");
    if !names.is_empty() {
        print_line(&format!(
            "flip could not add {names} in advance: expect a 0.1 s outage when the original failover \
             tool stops"
        ));
    }

    let tool = installed_tool();
    let stop = tool.map_or_else(String::new, |tool| format!("\n\n  sudo systemctl disable --now {tool}\n"));
    print_line(&format!(
        "flip has added each address without announcing it. Stop {} on {}, ideally all at once:{stop}\n\
         Waiting. You can interrupt this command and run `flip trial end` again later",
        tool.unwrap_or("the other tool"),
        candidate_servers(status),
    ));
}

/// Hands the addresses to the other tool.
fn begin(args: &TrialArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    let status: Status = client.get("/v1/status")?;
    let held_by_flip = TrialSwitchover::new(&status, |item| !item.trial && is_selected(args, item));
    if held_by_flip.is_empty() {
        return Err(anyhow!("flip holds no addresses to hand over: see `flip status`").into());
    }
    // An item that flip does not hold is an objection, unless the other tool has all items already.
    let missing =
        if held_by_flip.against_other().is_empty() { Vec::new() } else { held_by_flip.against_flip() };
    ensure_no_objections([held_by_flip.against_servers(), missing].concat())?;

    let systems = held_by_flip.systems();
    let is_in_handover = |item: &ItemStatus| systems.contains(&item.system);
    send_edits_quietly(&client, &held_by_flip.edits(&TrialStage::Both.value()), EDIT_TIMEOUT)?;

    wait_for_other_tool(&args.daemon, is_in_handover)?;

    // Remove flip's copies, and take the addresses back unless the other tool then has them all.
    send_edits_quietly(&client, &held_by_flip.edits(&TrialStage::OtherTool.value()), EDIT_TIMEOUT)?;
    let has_other_tool_taken_over = |status: &Status| {
        let in_trial = TrialSwitchover::new(status, |item| item.trial && is_in_handover(item));
        !in_trial.is_empty() && in_trial.against_other().is_empty()
    };
    let status = wait_for_status(&args.daemon, Some(TAKEOVER_TIMEOUT), has_other_tool_taken_over, |_| None)?;
    if !has_other_tool_taken_over(&status) {
        let missing = TrialSwitchover::new(&status, is_in_handover).against_other().join("; ");
        send_edits_quietly(&client, &held_by_flip.edits(&TrialStage::Flip.value()), EDIT_TIMEOUT)?;
        let error = anyhow!("{missing}: flip has reacquired the addresses; start the original failover tool");
        return Err(error.into());
    }
    print_line(
        "the trial has started: your existing failover tool holds all addresses, and flip only monitors them",
    );
    Ok(ExitCode::SUCCESS)
}

/// Tells the operator to start the other tool, and waits until it holds the selected items.
fn wait_for_other_tool(
    daemon: &ClientArgs,
    is_in_handover: impl Fn(&ItemStatus) -> bool,
) -> Result<(), Failure> {
    // Only IPv4 addresses can be checked. An interface can have an IPv6 address only once, so the
    // other tool's is invisible while flip has its copy.
    let has_ipv4 =
        |item: &ItemStatus| is_in_handover(item) && item.addresses.iter().any(|ip| !ip.contains(':'));
    let other_tool_has_all =
        |status: &Status| TrialSwitchover::new(status, has_ipv4).against_other().is_empty();

    let tool = installed_tool();
    let start = tool.map_or_else(String::new, |tool| format!("\n\n  sudo systemctl enable --now {tool}\n"));
    let name = tool.unwrap_or("the other tool");
    let mut prompted = false;
    let prompt = |status: &Status| {
        if prompted {
            return None;
        }
        prompted = true;
        Some(format!(
            "Start {name} on {}, unless it is already running:{start}\nWaiting until it holds all \
             addresses. If you interrupt this command, run `flip trial begin` to resume or `flip trial \
             end` to cancel",
            candidate_servers(status)
        ))
    };

    // Hosts that start together may take an address from each other. If flip removed its copy then,
    // clients could be left with a host that has just lost the address.
    let status = wait_until_stable(daemon, other_tool_has_all, prompt)?;
    if TrialSwitchover::new(&status, has_ipv4).is_empty() && io::stdin().is_terminal() {
        print_line(&format!(
            "Start {name} on {}:{start}\nPress Enter once it is running on all servers (flip cannot detect \
             which server holds an IPv6 address)",
            candidate_servers(&status),
        ));
        io::stdin().read_line(&mut String::new()).context("cannot read from standard input")?;
    }
    Ok(())
}

fn is_selected(args: &TrialArgs, item: &ItemStatus) -> bool {
    args.system.as_ref().is_none_or(|system| *system == item.system)
}

/// Fails if there are objections to the change.
fn ensure_no_objections(objections: Vec<String>) -> anyhow::Result<()> {
    anyhow::ensure!(objections.is_empty(), "no changes were made, because {}", objections.join("; "));
    Ok(())
}

/// Like [`wait_for_status`] without a timeout, but `is_done` has to stay true for
/// [`STABILITY_WINDOW`].
fn wait_until_stable(
    daemon: &ClientArgs,
    is_done: impl Fn(&Status) -> bool,
    mut progress: impl FnMut(&Status) -> Option<String>,
) -> Result<Status, Failure> {
    loop {
        wait_for_status(daemon, None, &is_done, &mut progress)?;
        let status = wait_for_status(daemon, Some(STABILITY_WINDOW), |status| !is_done(status), |_| None)?;
        if is_done(&status) {
            return Ok(status);
        }
    }
}

/// Returns the first status for which `is_done` is true or, after `timeout`, the last one.
/// `progress` returns what the operator should know meanwhile.
fn wait_for_status(
    daemon: &ClientArgs,
    timeout: Option<Duration>,
    is_done: impl Fn(&Status) -> bool,
    mut progress: impl FnMut(&Status) -> Option<String>,
) -> Result<Status, Failure> {
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    let inbox = ApiClient::from_args(daemon)?.watch_status()?;

    let mut last = None;
    let mut printed = None;
    loop {
        let left = deadline.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
        let Some(json) = next_status(&inbox, left, "lost contact with the daemon")? else {
            return Ok(last.context("timed out waiting for the status")?);
        };

        let status: Status = parse_response(&json)?;
        if is_done(&status) {
            return Ok(status);
        }

        if let Some(text) = progress(&status)
            && printed.as_ref() != Some(&text)
        {
            print_line(&text);
            printed = Some(text);
        }
        last = Some(status);
    }
}

fn print_line(text: &str) {
    // A closed standard output is no reason to stop in the middle.
    let _ = writeln!(io::stdout(), "{text}");
}

/// Returns the servers that can have addresses.
fn candidate_servers(status: &Status) -> String {
    let holders = status.members.iter().filter(|member| !member.arbiter && !member.retired);
    let names: Vec<_> = holders.map(|member| member.id.as_str()).collect();
    names.join(", ")
}

/// Returns the other tool that is installed here.
fn installed_tool() -> Option<&'static str> {
    let paths = env::var_os("PATH").unwrap_or_default();
    let mut dirs: Vec<_> = env::split_paths(&paths).collect();
    dirs.extend(["/usr/sbin", "/usr/local/sbin"].map(Into::into));
    TOOLS.into_iter().find(|tool| dirs.iter().any(|dir| dir.join(tool).is_file()))
}
