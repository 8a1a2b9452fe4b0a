//! Converts the definitions of keepalived's health checks, `vrrp_script` and `vrrp_track_process`,
//! into checks of flip in their JSON form. `tracking.rs` attaches them to the instances that track
//! them.

use flip_core::hint::shell_quote;
use serde_json::{Value, json};

use super::blocks::ConfigBlock;
use super::tokens::split_command;
use super::unsupported;
use crate::import::address::seconds_to_millis;
use crate::import::{ImportMessages, PushUnique};

/// Runs the commands that need a shell.
pub const SHELL: &str = "/bin/sh";
/// Finds a program in PATH.
const ENV: &str = "/usr/bin/env";

/// A `vrrp_script`, a `vrrp_track_process` or a tracked interface.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TrackScript {
    pub name: String,
    /// The keyword of the blocks that track it, such as `track_script`.
    pub kind: &'static str,
    /// The check in flip's notation. `inverted` is applied later, when a block tracks this script.
    pub check: Value,
    pub comments: Vec<String>,
    /// Added to the VRRP priority. With 0, a failure puts the instance into the FAULT state.
    pub weight: i32,
    /// Whether success counts as a failure, unless the line that tracks it says otherwise.
    pub inverted: bool,
}

/// Returns the program and arguments of a `script` or `notify` line. keepalived splits the command
/// itself, and starts it without a shell. Empty if keepalived ignores the line.
pub fn read_command(line: &ConfigBlock, report: &mut ImportMessages) -> Vec<String> {
    let words = split_command(line.word(1).unwrap_or_default());
    // A command does get a shell if it starts one with `-c`, or has keepalived's form `</path`.
    let has_shell = words.iter().any(|word| word == "-c" || word.starts_with("</"));
    if words.is_empty() {
        line.report_ignored("no command, or a quote is not closed", report);
    } else if !has_shell && words.iter().any(|word| is_shell_syntax(word)) {
        let location = &line.location;
        let text = line.text();
        report.note(format!(
            "{location}: `{text}` looks meant for a shell, but keepalived starts it without one, and so does \
             flip; use /bin/sh -c if it needs one"
        ));
    }
    words
}

/// Returns whether a word is a pipe, a redirection, a substitution or the end of a command.
fn is_shell_syntax(word: &str) -> bool {
    word.trim_start_matches(['1', '2']).starts_with(['|', '&', '<', '>', '$', '`']) || word.ends_with(';')
}

/// Reads a `vrrp_script`. None without a command.
pub fn read_vrrp_script(block: &ConfigBlock, report: &mut ImportMessages) -> Option<TrackScript> {
    let name = block.word(1).unwrap_or_default().to_owned();
    let mut script = TrackScript { name, kind: "track_script", ..TrackScript::default() };

    let mut interval = 1000;
    let mut timeout = None;
    let mut rise = 1;
    let mut fall = 1;
    let mut command = Vec::new();
    for line in &block.children {
        let value = line.numeric_prefix(1);
        // A time of 0 counts as one second. 50 and `max` are the bounds of the result in
        // milliseconds.
        let millis = |max| seconds_to_millis(if value == "0" { "1" } else { value }, 50, max);
        if value.contains('.') && ["interval", "timeout"].contains(&line.keyword()) {
            script.comments.push(format!("{}: keepalived 2.2.7 reads only whole seconds", line.text()));
        }
        match line.keyword() {
            "script" => {
                if line.words.len() > 2 {
                    let why = "keepalived ignores arguments outside the quotes, and so does the import";
                    report.note(format!("{}: `{}`: {why}", line.location, line.text()));
                }
                let words = read_command(line, report);
                if !words.is_empty() {
                    command = words;
                }
            }
            "interval" => interval = millis(3_600_000).unwrap_or(interval),
            "timeout" => timeout = millis(600_000).or(timeout),
            "rise" => rise = value.parse::<u32>().unwrap_or(1).clamp(1, 1000),
            "fall" => fall = value.parse::<u32>().unwrap_or(1).clamp(1, 1000),
            "weight" => {
                script.weight = value.parse().unwrap_or(0);
                script.inverted |= line.word(2) == Some("reverse");
            }
            "init_fail" => script.comments.push_unique(
                "init_fail: not needed; a check is never considered passing before its first run".into(),
            ),
            other => script.comments.push_unique(format!("{}: {}", line.text(), unsupported::reason(other))),
        }
    }

    script.check = command_check(command.first()?, &command[1..]);
    script.check["interval"] = interval.into();
    script.check["timeout"] = timeout.unwrap_or(interval).into();
    if rise != 1 {
        script.check["rise"] = rise.into();
    }
    script.check["fall"] = fall.into();
    Some(script)
}

/// Reads a `vrrp_track_process`. None without a process.
pub fn read_track_process(block: &ConfigBlock, report: &mut ImportMessages) -> Option<TrackScript> {
    let name = block.word(1).unwrap_or_default().to_owned();
    let mut script = TrackScript { name, kind: "track_process", ..TrackScript::default() };
    let mut process = None;
    // The end of the regular expression for `pgrep -f`, which matches the whole command line.
    // `None` means `pgrep -x`, which matches only the name of the process.
    let mut pattern_end = None;
    for line in &block.children {
        match (line.keyword(), line.word(1)) {
            ("process", Some(_)) if process.is_none() => process = Some(&line.words[1..]),
            ("weight", _) if script.weight == 0 => {
                script.weight = line.numeric_prefix(1).parse().unwrap_or(0);
                script.inverted |= line.word(2) == Some("reverse");
            }
            ("process" | "weight", _) => line.report_ignored("the first one counts", report),
            ("full_command", _) => {}
            ("param_match", None) => pattern_end = Some("$"),
            ("param_match", Some("initial")) => pattern_end = Some("( |$)"),
            ("param_match", Some("partial")) => pattern_end = Some(""),
            _ => {
                script.comments.push(format!("{}: flip only checks that the process is running", line.text()))
            }
        }
    }

    let process = process?;
    let has_full_command = block.children.iter().any(|line| line.keyword() == "full_command");
    // Without `param_match`, a process with arguments has to match exactly. With only
    // `full_command`, any arguments may follow the command.
    if pattern_end.is_none() && process.len() > 1 {
        pattern_end = Some("$");
    } else if pattern_end.is_none() && has_full_command {
        pattern_end = Some("( |$)");
    }

    // Escape the special characters, except the dot: it matches itself too, and is easier to read
    // without a backslash.
    let mut pattern = process.join(" ");
    for special in "\\^$*+?()[{|".chars() {
        pattern = pattern.replace(special, &format!("\\{special}"));
    }
    let args = match pattern_end {
        Some(pattern_end) => json!(["pgrep", "-f", format!("^{pattern}{pattern_end}")]),
        None => json!(["pgrep", "-x", pattern]),
    };
    script.check = json!({ "type": "exec", "command": ENV, "args": args, "interval": 1000, "fall": 1 });
    Some(script)
}

/// Returns the check that succeeds where this one fails.
pub fn invert_check(check: &Value) -> Value {
    with_shell_command(check.clone(), &format!("! {{ {}; }}", shell_command(check)))
}

/// Makes `check` run the shell command `line`, with the same timing.
pub fn with_shell_command(mut check: Value, line: &str) -> Value {
    if let Some(keys) = check.as_object_mut() {
        keys.shift_remove("port");
        keys.shift_remove("host");
    }

    check["type"] = "exec".into();
    check["command"] = SHELL.into();
    check["args"] = json!(["-c", line]);
    check
}

/// Returns the check that an interface has a carrier.
pub fn carrier_check(name: &str) -> TrackScript {
    let args = json!(["-q", "1", format!("/sys/class/net/{name}/carrier")]);
    let check = json!({ "type": "exec", "command": "/bin/grep", "args": args, "interval": 1000, "fall": 1 });
    TrackScript { name: name.to_owned(), kind: "track_interface", check, ..TrackScript::default() }
}

/// Returns a check that runs a program.
fn command_check(program: &str, args: &[String]) -> Value {
    // `</dev/tcp/HOST/PORT` is bash's way to test a port, and becomes flip's own TCP check.
    if let Some((host, port)) = program.strip_prefix("</dev/tcp/").and_then(|rest| rest.split_once('/'))
        && let Ok(port @ 1..) = port.parse::<u16>()
    {
        let mut check = json!({ "type": "tcp", "port": port });
        if !["127.0.0.1", "localhost"].contains(&host) {
            check["host"] = host.into();
        }
        return check;
    }

    let (command, args) = if program.starts_with("</") {
        // The one form for which keepalived starts a shell: it tests whether a file can be opened.
        (SHELL, vec!["-c".to_owned(), program.to_owned()])
    } else if program.starts_with('/') {
        (program, args.to_vec())
    } else {
        (ENV, [&[program.to_owned()], args].concat())
    };
    let mut check = json!({ "type": "exec", "command": command });
    if !args.is_empty() {
        check["args"] = json!(args);
    }
    check
}

/// Returns what a shell runs for a check.
pub fn shell_command(check: &Value) -> String {
    let text = |key: &str| check.get(key).and_then(Value::as_str).unwrap_or_default();
    if let Some(port) = check.get("port") {
        let host = if text("host").is_empty() { "127.0.0.1" } else { text("host") };
        return format!("bash -c '</dev/tcp/{host}/{port}'");
    }

    let args = check.get("args").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
    std::iter::once(text("command")).chain(args).map(shell_quote).collect::<Vec<_>>().join(" ")
}
