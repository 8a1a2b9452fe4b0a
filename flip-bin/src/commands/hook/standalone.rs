//! Stands in for the daemon while `flip hook run` runs a Lua script outside any cluster. The
//! script's log goes to standard output, and so do its requests to the node, such as setting a
//! fact.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};

use flip_core::Node;
use flip_core::config::Config;
use flip_core::internal::text::printable;
use flip_core::status::Status;
use flip_systems::internal::{Secrets, clock};
use flip_systems::lua::host::{HostFuture, ScriptLogLine};
use flip_systems::lua::{Host, Log};

/// Prints the log of the script, and its programs without their secrets.
pub(super) struct StdoutLog(pub(super) Secrets);

impl Log for StdoutLog {
    fn line(&self, line: &ScriptLogLine<'_>) {
        let level = format!("{:?}", line.level).to_lowercase();
        // A closed standard output is no reason to fail.
        let _ = writeln!(io::stdout(), "{level:5} {}", line.text);
    }

    fn program(&self, command: &str, result: Result<(i32, &[u8]), &str>) {
        let (ending, errors) = match result {
            Ok((code, errors)) => (format!("exit code {code}"), String::from_utf8_lossy(errors)),
            Err(why) => ("no exit code".to_owned(), why.into()),
        };

        self.0.add_logins_in(command);
        let (command, errors) = (self.0.redacted(command), self.0.redacted(&errors));

        // Standard output has only what the script says, for those who compare it with a file.
        let mut out = io::stderr().lock();
        let _ = writeln!(out, "exec  {}: {ending}", printable(&command));
        for line in errors.lines() {
            let _ = writeln!(out, "      {}", printable(line));
        }
    }

    fn secret(&self, text: &[u8]) {
        self.0.add(&String::from_utf8_lossy(text));
    }
}

/// The script's host without a cluster: a node that has no contact with any other server.
pub(super) struct StandaloneHost {
    config: Arc<Config>,
    facts: Mutex<BTreeMap<String, String>>,
}

impl StandaloneHost {
    pub(super) fn new(config: Arc<Config>) -> Self {
        Self { config, facts: Mutex::default() }
    }
}

impl Host for StandaloneHost {
    fn status(&self) -> HostFuture<Arc<Status>> {
        let now = clock::now();
        let mut status = Node::detached(Arc::clone(&self.config), now).status(now);
        status.members[self.config.me].facts =
            self.facts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Box::pin(std::future::ready(Ok(Arc::new(status))))
    }

    fn set_fact(&self, key: String, value: Option<String>) -> HostFuture<()> {
        let shown = value.as_deref().unwrap_or("nil");
        let _ = writeln!(io::stdout(), "fact  {key} = {shown}");
        let mut facts = self.facts.lock().unwrap_or_else(PoisonError::into_inner);
        match value {
            Some(value) => facts.insert(key, value),
            None => facts.remove(&key),
        };
        Box::pin(std::future::ready(Ok(())))
    }

    fn set_active(&self, active: bool, reason: String) -> HostFuture<()> {
        let _ = writeln!(io::stdout(), "active {active}: {reason}");
        Box::pin(std::future::ready(Ok(())))
    }
}
