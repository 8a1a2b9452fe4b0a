//! keepalived's health checks: `vrrp_script` and `vrrp_track_process`.

use flip_core::hint::shell_quote;
use serde_json::{Value, json};

use super::blocks::ConfigBlock;
use super::unsupported;
use crate::import::PushUnique;
use crate::import::address::{self, seconds_to_millis};

/// Runs the commands that need a shell.
pub const SHELL: &str = "/bin/sh";

/// A `vrrp_script` or a `vrrp_track_process`.
#[derive(Clone, Debug, Default)]
pub struct TrackScript {
    pub name: String,
    pub check: Value,
    pub comments: Vec<String>,
    /// Added to the VRRP priority. With 0, a failure puts the instance into the FAULT state.
    pub weight: i32,
    /// Whether the check succeeds where the program fails.
    pub inverted: bool,
}

/// Reads a `vrrp_script`.
pub fn read_vrrp_script(block: &ConfigBlock) -> TrackScript {
    let name = block.word(1).unwrap_or_default().to_owned();
    let mut found = TrackScript { name, ..TrackScript::default() };
    let (mut interval, mut timeout, mut rise, mut fall) = (1000, None, 1, 1);
    let mut command = String::new();
    for line in &block.children {
        let value = line.word(1).unwrap_or_default();
        match line.keyword() {
            "script" => command = line.words[1..].join(" "),
            "interval" => interval = seconds_to_millis(value, 50, 3_600_000).unwrap_or(interval),
            "timeout" => timeout = seconds_to_millis(value, 10, 600_000),
            "rise" => rise = value.parse::<u32>().unwrap_or(rise).clamp(1, 1000),
            "fall" => fall = value.parse::<u32>().unwrap_or(fall).clamp(1, 1000),
            "weight" => {
                found.weight = value.parse().unwrap_or(0);
                found.inverted = line.word(2) == Some("reverse");
            }
            "init_fail" => found.comments.push_unique(
                "init_fail: not needed; a check is never considered passing before its first run".into(),
            ),

            other => found.comments.push_unique(format!("{}: {}", line.text(), unsupported::reason(other))),
        }
    }
    let mut check = command_check(&command, found.inverted);
    check["interval"] = interval.into();
    check["timeout"] = timeout.unwrap_or(interval.max(10)).into();
    if rise != 1 {
        check["rise"] = rise.into();
    }
    check["fall"] = fall.into();
    if !command.trim().is_empty() {
        found.check = check;
    }
    found
}

/// Reads a `vrrp_track_process`.
pub fn read_track_process(block: &ConfigBlock) -> TrackScript {
    let name = block.word(1).unwrap_or_default().to_owned();
    let mut found = TrackScript { name, ..TrackScript::default() };
    let mut match_flag = "-x";
    let mut process = None;
    for line in &block.children {
        match line.keyword() {
            "process" => process = line.word(1).map(str::to_owned),
            "weight" => {
                found.weight = line.word(1).and_then(|word| word.parse().ok()).unwrap_or(0);
                found.inverted = line.word(2) == Some("reverse");
            }
            "full_command" => match_flag = "-f",
            _ => found
                .comments
                .push_unique(format!("{}: flip only checks that the process is running", line.text())),
        }
    }
    if let Some(process) = process {
        let args = json!(["-c", format!("pgrep {match_flag} {}", shell_quote(&process))]);
        found.check = json!({ "type": "exec", "command": SHELL, "args": args, "interval": 1000, "fall": 1 });
        if found.inverted {
            found.check = invert_check(&found.check);
        }
    }
    found
}

/// Returns the check that succeeds where this one fails.
pub fn invert_check(check: &Value) -> Value {
    let line = shell_command(check);
    let inner = line.strip_prefix("! { ").and_then(|rest| rest.strip_suffix("; }"));
    let line = inner.map_or_else(|| format!("! {{ {line}; }}"), str::to_owned);
    with_shell_command(check.clone(), &line)
}

/// Makes `check` run the shell command `line`, with the same timing.
pub fn with_shell_command(mut check: Value, line: &str) -> Value {
    for key in ["port", "host"] {
        check.as_object_mut().map(|keys| keys.shift_remove(key));
    }
    check["type"] = "exec".into();
    check["command"] = SHELL.into();
    check["args"] = json!(["-c", line]);
    check
}

/// Returns the check that an interface has a carrier.
pub fn carrier_check(name: &str) -> Value {
    let file = format!("/sys/class/net/{name}/carrier");
    json!({ "type": "exec", "command": "/bin/grep", "args": ["-q", "1", file], "interval": 1000, "fall": 1 })
}

/// Returns a check that runs a command. A shell runs it if only a shell understands it.
fn command_check(command: &str, inverted: bool) -> Value {
    let command = command.trim();
    // A connection to a port, written for bash.
    let port = command.trim_start_matches(['<', ' ', '>']).strip_prefix("/dev/tcp/");
    if let Some((host, port)) = port.and_then(|rest| rest.split_once('/'))
        && let Ok(port @ 1..) = port.trim().parse::<u16>()
        && !inverted
        && command.starts_with(['<', '>'])
    {
        let mut check = json!({ "type": "tcp", "port": port });
        if !["127.0.0.1", "localhost"].contains(&host) {
            check["host"] = host.into();
        }
        return check;
    }
    let plain = |c: char| c.is_alphanumeric() || " /._-+=:,@%".contains(c);
    if command.starts_with('/') && command.chars().all(plain) && !inverted {
        let mut words = command.split_whitespace();
        let mut check = json!({ "type": "exec", "command": words.next() });
        let args: Vec<_> = words.collect();
        if !args.is_empty() {
            check["args"] = json!(args);
        }
        return check;
    }
    let command = if inverted { format!("! {{ {command}; }}") } else { command.to_owned() };
    json!({ "type": "exec", "command": SHELL, "args": ["-c", command] })
}

/// Returns what a shell runs for a check.
pub fn shell_command(check: &Value) -> String {
    let text = |key: &str| check.get(key).and_then(Value::as_str).unwrap_or_default();
    if let Some(port) = check.get("port") {
        let host = if text("host").is_empty() { "127.0.0.1" } else { text("host") };
        return format!("bash -c '</dev/tcp/{host}/{port}'");
    }
    let args = check.get("args").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
    let args: Vec<_> = args.collect();
    match args[..] {
        ["-c", line] if text("command") == SHELL => line.to_owned(),
        _ => std::iter::once(text("command")).chain(args).map(shell_quote).collect::<Vec<_>>().join(" "),
    }
}

/// Reads the addresses of a `unicast_peer` block, from lines such as `10.0.0.2 min_ttl 5`.
pub fn read_peers(block: &ConfigBlock) -> Vec<std::net::IpAddr> {
    let words = block.children.iter().flat_map(|line| &line.words);
    let addresses = words.filter_map(|word| address::parse(word));
    addresses.filter(|(_, prefix)| prefix.is_none()).map(|(ip, _)| ip).collect()
}
