//! `flip trial end` and `flip trial begin`: another tool and flip take over from each other, and
//! clients notice nothing.

use std::env;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow};
use flip_core::status::{ItemStatus, Status};
use flip_core::trial::Changing;
use serde_json::{Value, json};

use crate::cli::{AskArgs, TrialArgs, TrialCommand};
use crate::client::{Client, parse};
use crate::commands::edit::post;
use crate::shared::outcome::{Failure, Outcome};

/// How long a majority of the voters may take to save an edit.
const SAVED: Duration = Duration::from_secs(10);
/// How long flip may take to add its copies, and the other tool to have all addresses again.
const SETTLED: Duration = Duration::from_secs(10);
/// How long the other tool has to look stopped, or started, before flip believes it: a keepalived
/// that misses its master takes over within four advertisements.
const QUIET: Duration = Duration::from_secs(5);
/// Tools that can hold addresses, by the names of their program and their service.
const TOOLS: [&str; 5] = ["keepalived", "vippy", "wackamole", "ucarp", "yaim"];

pub fn run(command: TrialCommand) -> Outcome {
    match command {
        TrialCommand::End(args) => end(&args),
        TrialCommand::Begin(args) => begin(&args),
    }
}

fn end(args: &TrialArgs) -> Outcome {
    let client = Client::of(&args.daemon)?;
    let status: Status = client.get("/v1/status")?;
    let tried = Changing::new(&status, |item| item.trial && is_asked(args, item));
    if !tried.is_empty() {
        refuse([tried.against_servers(), tried.against_other()].concat())?;
        let edits = [tried.edits(&json!("both")), tried.stays()].concat();
        post(&client, &edits, SAVED)?;
    } else if Changing::new(&status, |item| item.both && is_asked(args, item)).is_empty() {
        return Err(anyhow!("there is no trial: flip has the addresses itself").into());
    }
    let both = |item: &ItemStatus| item.both && is_asked(args, item);
    let has_copies = |status: &Status| {
        let changing = Changing::new(status, both);
        !changing.is_empty() && changing.without_copy().is_empty()
    };
    let status = wait(&args.daemon, Some(SETTLED), has_copies, |_| None)?;
    let changing = Changing::new(&status, both);
    let tool = tool();
    if !changing.others().is_empty() {
        let without = changing.without_copy();
        if !without.is_empty() {
            let names = without.join(", ");
            say(&format!(
                "flip has no copy of {names}: clients miss them for 0.1 s when the other tool ends"
            ));
        }
        let stop =
            tool.map_or_else(String::new, |tool| format!("\n\n  sudo systemctl disable --now {tool}\n"));
        say(&format!(
            "flip now has a silent copy of each address. Stop {} on {}, best at the same moment:{stop}\n\
             Waiting for that. You can interrupt this, and run `flip trial end` again later",
            tool.unwrap_or("the other tool"),
            holders(&status),
        ));
    }
    let is_alone = |status: &Status| {
        let changing = Changing::new(status, both);
        changing.others().is_empty() && changing.against_flip().is_empty()
    };
    let left = |status: &Status| {
        let others = Changing::new(status, both).others().join(" and ");
        (!others.is_empty()).then(|| format!("the other tool still has addresses on {others}"))
    };
    // A host that is still to be stopped may take an address from one that was.
    let status = wait_until_quiet(&args.daemon, is_alone, left)?;
    post(&client, &Changing::new(&status, both).edits(&Value::Null), SAVED)?;
    say("the trial is over: flip has all addresses, and announces and defends them");
    Ok(ExitCode::SUCCESS)
}

fn begin(args: &TrialArgs) -> Outcome {
    let client = Client::of(&args.daemon)?;
    let status: Status = client.get("/v1/status")?;
    let held = Changing::new(&status, |item| !item.trial && is_asked(args, item));
    if held.is_empty() {
        return Err(anyhow!("flip has no addresses to give away: see `flip status`").into());
    }
    // The other tool may have everything already.
    let missing = if held.against_other().is_empty() { Vec::new() } else { held.against_flip() };
    refuse([held.against_servers(), missing].concat())?;
    let systems = held.systems();
    let ours = |item: &ItemStatus| systems.contains(&item.system);
    post(&client, &held.edits(&json!("both")), SAVED)?;
    // The kernel has an IPv6 address only once on an interface, so the other tool's is not seen
    // yet.
    let seen = |item: &ItemStatus| ours(item) && item.addresses.iter().any(|ip| !ip.contains(':'));
    let is_there = |status: &Status| Changing::new(status, seen).against_other().is_empty();
    let tool = tool();
    let start = tool.map_or_else(String::new, |tool| format!("\n\n  sudo systemctl enable --now {tool}\n"));
    let name = tool.unwrap_or("the other tool");
    let mut asked = false;
    let ask = |status: &Status| {
        let first = !std::mem::replace(&mut asked, true);
        first.then(|| {
            format!(
                "Start {name} on {}, if it does not run:{start}\nWaiting until it has each address. You can \
                 interrupt this, and run `flip trial begin` again later, or `flip trial end`",
                holders(status)
            )
        })
    };
    // Hosts that start together may take an address from each other. If flip removed its copy then,
    // clients could be left with a host that has just lost the address.
    let status = wait_until_quiet(&args.daemon, is_there, ask)?;
    if Changing::new(&status, seen).is_empty() && io::stdin().is_terminal() {
        say(&format!(
            "Start {name} on {}:{start}\nNothing shows when it has an IPv6 address. Press Enter when it runs \
             everywhere",
            holders(&status),
        ));
        io::stdin().read_line(&mut String::new()).context("cannot read the answer")?;
    }
    post(&client, &held.edits(&json!(true)), SAVED)?;
    let is_given = |status: &Status| {
        let given = Changing::new(status, |item| item.trial && ours(item));
        !given.is_empty() && given.against_other().is_empty()
    };
    let status = wait(&args.daemon, Some(SETTLED), is_given, |_| None)?;
    if !is_given(&status) {
        let missing = Changing::new(&status, ours).against_other().join("; ");
        post(&client, &held.edits(&Value::Null), SAVED)?;
        return Err(
            anyhow!("{missing}: flip has taken back the addresses. Start the other tool first").into()
        );
    }
    say("the trial has begun: the other tool has all addresses, and flip only watches");
    Ok(ExitCode::SUCCESS)
}

fn is_asked(args: &TrialArgs, item: &ItemStatus) -> bool {
    args.system.as_ref().is_none_or(|system| *system == item.system)
}

/// Fails if something is against the change.
fn refuse(against: Vec<String>) -> anyhow::Result<()> {
    match against.is_empty() {
        true => Ok(()),
        false => Err(anyhow!("nothing has changed, because {}", against.join("; "))),
    }
}

/// Like [`wait`] without a limit, but `is_done` has to stay true for [`QUIET`].
fn wait_until_quiet(
    daemon: &AskArgs,
    is_done: impl Fn(&Status) -> bool,
    mut progress: impl FnMut(&Status) -> Option<String>,
) -> Result<Status, Failure> {
    loop {
        wait(daemon, None, &is_done, &mut progress)?;
        let status = wait(daemon, Some(QUIET), |status| !is_done(status), |_| None)?;
        if is_done(&status) {
            return Ok(status);
        }
    }
}

/// Returns the first status for which `is_done` is true or, after `limit`, the last one. `progress`
/// returns what the operator should know meanwhile.
fn wait(
    daemon: &AskArgs,
    limit: Option<Duration>,
    is_done: impl Fn(&Status) -> bool,
    mut progress: impl FnMut(&Status) -> Option<String>,
) -> Result<Status, Failure> {
    let end = limit.map(|limit| std::time::Instant::now() + limit);
    let inbox = Client::of(daemon)?.statuses()?;
    let (mut last, mut said) = (None, None);
    loop {
        let left = end.map(|end| end.saturating_duration_since(std::time::Instant::now()));
        let event = match left {
            Some(left) => match inbox.recv_timeout(left) {
                Err(std::sync::mpsc::RecvTimeoutError::Timeout) => {
                    return Ok(last.context("no status in time")?);
                }
                event => event.ok(),
            },
            None => inbox.recv().ok(),
        };
        let status: Status = parse(&event.context("the daemon ended")?.data)?;
        if is_done(&status) {
            return Ok(status);
        }
        let text = progress(&status).filter(|text| said.as_ref() != Some(text));
        if let Some(text) = text {
            say(&text);
            said = Some(text);
        }
        last = Some(status);
    }
}

fn say(text: &str) {
    // A closed standard output is no reason to stop in the middle.
    let _ = writeln!(io::stdout(), "{text}");
}

/// Returns the servers that can have addresses.
fn holders(status: &Status) -> String {
    let holders = status.members.iter().filter(|member| !member.arbiter && !member.retired);
    let names: Vec<_> = holders.map(|member| member.id.as_str()).collect();
    names.join(", ")
}

/// Returns the other tool that is installed here.
fn tool() -> Option<&'static str> {
    let paths = env::var_os("PATH").unwrap_or_default();
    let mut dirs: Vec<_> = env::split_paths(&paths).collect();
    dirs.extend(["/usr/sbin", "/usr/local/sbin"].map(Into::into));
    TOOLS.into_iter().find(|tool| dirs.iter().any(|dir| dir.join(tool).is_file()))
}
