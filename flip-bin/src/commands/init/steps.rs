//! The commands that the operator has to type next, on this server and on the others.

use std::io::{self, IsTerminal as _};
use std::path::Path;

use flip_core::config::AUTO;
use flip_core::internal::shell_quote;
use flip_systems::flip::files::ConfigBundle;
use zeroize::Zeroizing;

use super::script::NewScript;
use super::template::FIRST_ITEM;
use crate::cli::{DEFAULT_CONFIG_PATH, InitArgs, WitnessArg};
use crate::shared::keys::HexKey;

/// A command line of `flip init` for another host.
pub struct InitCommand {
    words: Vec<String>,
    config: String,
}

impl InitCommand {
    /// Begins a command for these servers, which writes `config`.
    pub fn new(servers: Vec<String>, config: &Path) -> Self {
        Self { words: servers, config: config.to_string_lossy().into_owned() }
    }

    pub fn add(&mut self, option: &str, value: impl ToString) {
        self.words.extend([option.to_owned(), value.to_string()]);
    }

    /// Tells the operator to type the command on `hosts`, and to start flip there. Without `key`,
    /// or without a terminal, the operator has to copy the key.
    pub fn steps(mut self, hosts: &str, key: Option<&HexKey>) -> Zeroizing<String> {
        if self.config != DEFAULT_CONFIG_PATH {
            self.add("--config", self.config.clone());
        }
        let arguments = self.words.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ");
        let start = start_command(&self.config);

        // Any other output may be kept in a log.
        let Some(key) = key.filter(|_| io::stdout().is_terminal()) else {
            let key_file = Path::new(&self.config).with_file_name(super::KEY_FILE);
            return Zeroizing::new(format!(
                "\nOn {hosts}, install flip, copy the cluster's current key to {} with mode 600, and type:\n\n  \
                 sudo flip init {arguments}\n  {start}\n",
                key_file.display()
            ));
        };

        // `echo` is built into the shell, so `ps` does not show the key.
        let digits = Zeroizing::new(String::from(key.clone()));
        Zeroizing::new(format!(
            "\nOn {hosts}, install flip and type this. It has the cluster's key, so keep it secret:\n\n  \
             echo {} | sudo flip init {arguments} --key-file -\n  {start}\n",
            *digits
        ))
    }
}

/// Returns the steps after `flip init` has written `bundle`.
pub(super) fn after_init(
    args: &InitArgs,
    bundle: &ConfigBundle,
    witness: Option<WitnessArg>,
    script: Option<&NewScript>,
    key: &HexKey,
) -> Zeroizing<String> {
    let config = args.config.to_string_lossy();
    if let Some(script) = script.filter(|_| args.is_on_loopback()) {
        return Zeroizing::new(steps_on_loopback(args, &shell_quote(&config), &script.name));
    }

    let mut steps = Zeroizing::new(String::new());
    if !args.units.is_empty() && args.key_file.is_none() {
        let units: Vec<_> = args.units.iter().rev().map(|unit| shell_quote(unit)).collect();
        steps.push_str(&format!(
            "\nOnly flip may start the service. On each server that may run it, first type:\n\n  \
             sudo systemctl disable {}\n\n\
             It may keep running on one of them, without a restart, if you start flip there first.\n",
            units.join(" ")
        ));
    }

    let me = (!bundle.elsewhere).then(|| bundle.config.my().id.as_str());
    if me.is_some() {
        steps.push_str(&format!("\nStart flip on this server:\n\n  {}\n", start_command(&config)));
    }

    let ids = args.servers.iter().chain(&args.arbiters).map(|server| server.id.as_str());
    let others: Vec<_> = ids.filter(|id| Some(*id) != me).collect();
    // A server that was given the key is one of the others.
    if args.key_file.is_none() && !others.is_empty() {
        steps.push_str(&command_on_others(args, witness).steps(&others.join(", "), Some(key)));
        if let Some(script) = script.filter(|script| !script.is_starter()) {
            steps.push_str(&format!(
                "\nBefore that, copy {} to the same path there.\n",
                script.path.display()
            ));
        }
    }

    let port = bundle.config.my().addr.port();
    steps.push_str(&format!(
        "\nOpen UDP and TCP port {port} between the servers. `flip status` then shows the cluster.\n"
    ));
    steps
}

fn steps_on_loopback(args: &InitArgs, config: &str, system: &str) -> String {
    let holders = args.holders();
    let starts = holders.iter().map(|server| format!("  flip --config {config} --id {}\n", server.id));
    format!(
        "\nRun a hook by hand:\n\n  flip hook run --config {config} --id a {system} alive {FIRST_ITEM}\n\n\
         Or start each server in a terminal of its own. `flip status --id a` then shows the cluster:\n\n{}",
        starts.collect::<String>()
    )
}

fn start_command(config: &str) -> String {
    if config == DEFAULT_CONFIG_PATH {
        "sudo systemctl enable --now flip".to_owned()
    } else {
        format!("sudo flip --config {}", shell_quote(config))
    }
}

fn command_on_others(args: &InitArgs, witness: Option<WitnessArg>) -> InitCommand {
    let mut command = InitCommand::new(args.servers.iter().map(ToString::to_string).collect(), &args.config);

    for arbiter in &args.arbiters {
        command.add("--arbiter", arbiter);
    }
    if !args.addresses.is_empty() {
        command.add("--address", args.addresses.join(","));
    }
    if !args.units.is_empty() {
        command.add("--unit", args.units.join(","));
    }
    if let Some(script) = &args.script {
        command.add("--script", format!("{}.lua", script.name));
    }
    for check in &args.checks {
        command.add("--check", check);
    }
    if !args.addresses.is_empty() {
        // An arbiter may be in another network, where it would find no interface.
        command.add("--interface", args.interface.as_deref().unwrap_or(AUTO));
    }
    if let Some(witness) = witness {
        command.add("--witness", witness);
    }
    command
}
