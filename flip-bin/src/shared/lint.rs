//! Scans shell scripts for lines that fail silently under flip: writes to files that the systemd
//! unit makes read-only, and commands that stop or start the tool that flip replaces.
//!
//! `flip check` and `flip import` use this for the hooks and checks of a config. It is a heuristic
//! on words, and does not parse shell syntax.

use std::path::Path;

use flip_core::config::{Executable, HookContext};

/// Larger scripts are skipped.
const MAX_SCRIPT_BYTES: u64 = 1 << 20;
/// The directories that the systemd unit leaves writable.
const WRITABLE_DIRS: [&str; 5] = ["/dev/", "/proc/", "/sys/", "/tmp/", "/var/lib/flip/"];
/// The directory of the administrator's overrides for the unit.
const UNIT_DROP_IN_DIR: &str = "/etc/systemd/system/flip.service.d";

/// The remedy for a file that the unit makes read-only.
const READ_WRITE_PATHS_HELP: &str = "run `systemctl edit flip`, and add the file's directory to \
    ReadWritePaths= under [Service] (docs/security.md, \"The sandbox\")";

/// The service and process names of the tools that flip replaces.
const REPLACED_TOOLS: [&str; 7] =
    ["keepalived", "pacemaker", "corosync", "ucarp", "vippy", "wackamole", "yaim"];

/// A line of a program that has no effect under flip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LintWarning {
    pub message: String,
    pub help: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServiceAction {
    Stop,
    Start,
}

/// Returns all warnings about a program in the config. `is_check` is true for a health check.
pub fn check_program(program: &Executable, context: HookContext, is_check: bool) -> Vec<LintWarning> {
    let mut warnings = Vec::new();
    if context == HookContext::Daemon
        && let Some(file) = find_read_only_write(program)
    {
        warnings.push(LintWarning {
            message: format!("this program writes {file}, which is read-only in flip's systemd unit"),
            help: READ_WRITE_PATHS_HELP,
        });
    }
    warnings.extend(replaced_tool_warnings(program, is_check));
    warnings
}

/// Warns about commands that stop or start a tool that flip replaces. It searches the program's
/// command line, the program itself, and the scripts that its arguments name.
pub fn replaced_tool_warnings(program: &Executable, is_check: bool) -> Vec<LintWarning> {
    let line = format!("{} {}", program.path, program.args.join(" "));
    let command_line = [("its command line".to_owned(), line)];
    let mut found = Vec::new();
    for (place, text) in command_line.into_iter().chain(read_scripts(program)) {
        let lines: Vec<_> = text.lines().collect();
        for (at, line) in lines.iter().enumerate() {
            let Some((command, action)) = find_service_control(line) else { continue };
            let help = if action == ServiceAction::Start {
                "remove the command"
            } else if !is_check {
                "remove the command; use `flip drain` to move all items off this server"
            } else if exits_with_error(&lines[at..]) {
                // The check fails anyway, so another server takes over.
                continue;
            } else {
                "use `exit 1` instead: the check then fails, and another server takes over"
            };

            let place =
                if place.starts_with('/') { format!("{place}, line {}", at + 1) } else { place.clone() };
            found.push(LintWarning { message: format!("{place}: `{command}` has no effect on flip"), help });
        }
    }
    found
}

/// Finds a command in `line` that stops or starts a replaced tool.
fn find_service_control(line: &str) -> Option<(&str, ServiceAction)> {
    let commands = line.split([';', '&']).flat_map(|part| part.split("||")).map(str::trim);
    commands
        .filter(|command| !command.starts_with('#'))
        .find_map(|command| Some((command, action_on_replaced_tool(command)?)))
}

fn action_on_replaced_tool(command: &str) -> Option<ServiceAction> {
    let words = command.split(|c: char| c.is_whitespace() || "'\"`()".contains(c));
    let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    let has_word = |list: &[&str]| words.iter().any(|word| list.contains(&base_name(word)));

    let only_prints = has_word(&["echo", "printf", "logger"]);
    if only_prints || !words.iter().any(|word| is_replaced_tool(word)) {
        return None;
    }

    let uses_service_manager =
        has_word(&["systemctl", "service", "rc-service", "invoke-rc.d"]) || command.contains("init.d/");
    // `kill -0` only tests whether a process exists.
    let kills = has_word(&["kill", "killall", "pkill"]) && !words.contains(&"-0");
    let stops = kills || (uses_service_manager && has_word(&["stop"]));
    let starts = uses_service_manager && has_word(&["start", "restart"]);
    if stops { Some(ServiceAction::Stop) } else { starts.then_some(ServiceAction::Start) }
}

/// Returns whether a word names a replaced tool, also as a path or with an extension.
fn is_replaced_tool(word: &str) -> bool {
    base_name(word).split('.').next().is_some_and(|name| REPLACED_TOOLS.contains(&name))
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Returns whether a nonzero `exit` follows before the current shell block ends.
fn exits_with_error(lines: &[&str]) -> bool {
    let words = lines.iter().flat_map(|line| line.split(|c: char| c.is_whitespace() || c == ';'));
    let words = words.filter(|word| !word.is_empty());
    let block: Vec<_> =
        words.take_while(|word| !["fi", "else", "elif", "esac", "done", "}"].contains(word)).collect();
    block.windows(2).any(|pair| pair[0] == "exit" && pair[1] != "0")
}

/// Returns a file that the program writes although the unit makes it read-only.
fn find_read_only_write(program: &Executable) -> Option<String> {
    let configured = configured_writable_dirs();
    let mut writable = WRITABLE_DIRS.to_vec();
    writable.extend(configured.iter().map(String::as_str));

    let mut texts =
        std::iter::once(program.args.join("\n")).chain(read_scripts(program).map(|(_, text)| text));
    texts.find_map(|text| {
        written_paths(&text).find(|path| !writable.iter().any(|dir| Path::new(path).starts_with(dir)))
    })
}

/// Returns the path and text of a program, and of all files that its arguments name, if they are
/// scripts.
fn read_scripts(program: &Executable) -> impl Iterator<Item = (String, String)> {
    let words = program.args.iter().flat_map(|arg| arg.split(is_shell_separator));
    let named = words.filter(|word| word.starts_with('/')).chain([program.path.as_str()]);
    named.filter_map(|path| Some((path.to_owned(), read_script(Path::new(path))?)))
}

fn is_shell_separator(c: char) -> bool {
    c.is_whitespace() || "'\"`;|&()<>".contains(c)
}

/// Returns the text of a script; `None` for other files.
fn read_script(path: &Path) -> Option<String> {
    // Reading a pipe, a device or a file in /proc, whose length is zero, may never end.
    let metadata = std::fs::metadata(path).ok()?;
    if !metadata.is_file() || !(1..=MAX_SCRIPT_BYTES).contains(&metadata.len()) {
        return None;
    }
    let text = std::fs::read(path).ok().filter(|text| text.starts_with(b"#!"))?;
    String::from_utf8(text).ok()
}

/// Returns the folders that the administrator has made writable.
fn configured_writable_dirs() -> Vec<String> {
    let files = std::fs::read_dir(UNIT_DROP_IN_DIR).into_iter().flatten().flatten();
    let texts: Vec<_> = files.filter_map(|file| std::fs::read_to_string(file.path()).ok()).collect();
    let lines = texts.iter().flat_map(|text| text.lines());
    let values = lines.filter_map(|line| line.trim().strip_prefix("ReadWritePaths="));
    values.flat_map(str::split_whitespace).map(|dir| dir.trim_start_matches(['-', '+']).to_owned()).collect()
}

/// Returns the absolute paths after `>`, `>>` and `tee`, including those in variables.
fn written_paths(text: &str) -> impl Iterator<Item = String> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let places = lines.flat_map(|line| {
        let ends = line.match_indices('>').map(|(at, _)| at + 1);
        let tees = line.match_indices("tee ").map(|(at, word)| at + word.len());
        ends.chain(tees).map(move |at| &line[at..])
    });

    places.filter_map(move |rest| {
        let rest = rest.trim_start().trim_start_matches("-a ").trim_start_matches(['"', '\'']);
        let word = rest.split(|c: char| c.is_whitespace() || "'\";|&)<>".contains(c)).next()?;
        let path = match word.strip_prefix('$') {
            Some(name) => variable_value(text, name.trim_matches(['{', '}']))?,
            None => word,
        };
        path.starts_with('/').then(|| path.to_owned())
    })
}

/// Returns the value that a script gives to a variable.
fn variable_value<'t>(text: &'t str, name: &str) -> Option<&'t str> {
    let value = text.lines().find_map(|line| line.trim_start().strip_prefix(name)?.strip_prefix('='))?;
    value.trim_start_matches(['"', '\'']).split(|c: char| c.is_whitespace() || "'\";".contains(c)).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirection_targets_are_found() {
        for (text, expected) in [
            ("echo $(date) >> /var/log/state.log", Some("/var/log/state.log")),
            ("LOG=\"/var/log/a.log\"\necho x >>\"$LOG\" 2>&1", Some("/var/log/a.log")),
            ("date | tee -a /run/state; true", Some("/run/state")),
            ("# date > /run/state\ntrue", None),
            ("systemctl restart nginx >/dev/null 2>&1", Some("/dev/null")),
            ("echo $1 > state", None),
        ] {
            assert_eq!(written_paths(text).next().as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn a_script_in_the_arguments_of_a_shell_is_scanned() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("role.sh");
        std::fs::write(&script, "#!/bin/sh\ndate >/dev/null\necho $1 >/var/log/role\n").unwrap();
        let program = |args: &[&str]| Executable {
            path: "/bin/sh".to_owned(),
            args: args.iter().map(|&arg| arg.to_owned()).collect(),
        };
        let line = format!("case x in a) {} up;; esac", script.display());
        assert_eq!(find_read_only_write(&program(&["-c", &line])).as_deref(), Some("/var/log/role"));
        assert_eq!(find_read_only_write(&program(&["-c", "date >/var/lib/flip/state"])), None);
    }
    #[test]
    fn commands_that_control_a_replaced_tool_are_found() {
        for (line, expected) in [
            ("service keepalived stop", Some(ServiceAction::Stop)),
            ("  sudo systemctl stop keepalived.service || true", Some(ServiceAction::Stop)),
            ("if ! pidof nginx; then /etc/init.d/keepalived stop; fi", Some(ServiceAction::Stop)),
            ("[ $n -eq 0 ] && /usr/bin/killall keepalived", Some(ServiceAction::Stop)),
            ("kill -9 `cat /var/run/keepalived.pid`", Some(ServiceAction::Stop)),
            ("ps -C keepalived -o pid= | xargs kill", Some(ServiceAction::Stop)),
            ("pkill keepalived", Some(ServiceAction::Stop)),
            ("systemctl restart keepalived", Some(ServiceAction::Start)),
            ("killall -0 keepalived", None),
            ("systemctl is-active keepalived", None),
            ("systemctl restart nginx", None),
            ("# service keepalived stop", None),
            ("echo `date` \"service keepalived stop\" >>/tmp/log", None),
            ("pkill -f /etc/keepalived/worker.sh", None),
        ] {
            assert_eq!(find_service_control(line).map(|(_, stops)| stops), expected, "{line}");
        }
    }

    #[test]
    fn a_check_that_stops_the_old_tool_has_to_fail_instead() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("check.sh").display().to_string();
        let program = Executable { path: script.clone(), args: Vec::new() };
        let found = |end: &str, is_check| {
            let text = format!("#!/bin/sh\nif ! pidof nginx; then\n  service keepalived stop\n  {end}\nfi\n");
            std::fs::write(&script, text).unwrap();
            replaced_tool_warnings(&program, is_check)
        };
        let message = format!("{script}, line 3: `service keepalived stop` has no effect on flip");
        let [warning] = &found("date", true)[..] else { panic!("one line") };
        assert_eq!(warning.message, message);
        assert!(warning.help.contains("`exit 1`"));
        assert_eq!(found("exit 1", true), []);
        assert_eq!(found("exit 0", true).len(), 1);
        assert!(found("exit 1", false)[0].help.contains("`flip drain`"));
    }
}
