//! `flip init`: writes the first config and the key.
//!
//! The command that it prints for the other servers has everything that was found out here, so all
//! servers get the same file.

mod network;
mod template;

use std::fmt::Write as _;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, anyhow, bail};
use flip_core::config::{self, AUTO, Config, ConfigOverrides, ConfigSource};
use flip_core::internal::shell_quote;
use zeroize::Zeroizing;

use crate::cli::{ConfigArgs, DEFAULT_CONFIG_PATH, InitArgs, WitnessArg};
use crate::commands::check;
use crate::commands::output::{exit_with, print};
use crate::config::{ConfigLoadError, print_problems};
use crate::shared::keys::{self, HexKey};
use crate::shared::new_file::{self, Readers};
use crate::shared::outcome::Outcome;

/// The key's file, relative to the config.
const KEY_FILE: &str = "key";

const TWO_SERVERS: &str = "\
Two servers cannot tell a dead peer from a cut cable. The safe way is a third server that only
votes: any small host will do (--arbiter). Without one, this config lets one server take over alone.";

pub fn run(args: &InitArgs) -> Outcome {
    let is_pair = args.servers.len() == 2 && args.arbiters.is_empty();
    refuse_misuse(args, is_pair)?;

    let key_path = args.config.with_file_name(KEY_FILE);
    let stored_key = new_file::exists(&key_path).then(|| keys::read(&key_path)).transpose()?;
    let key = choose_key(args, stored_key.as_ref(), &key_path)?;

    // The parser is the only judge of the arguments, and nothing is written before it agrees.
    let config = parse(args, &template::config(args, None), &key)?;
    let interfaces =
        if args.interface.is_none() { network::find_interfaces(&config)? } else { String::new() };
    let witness = is_pair.then(|| network::choose_witness(args.witness, &config));
    let witness_arg = witness.as_ref().map(|witness| WitnessArg(witness.ip));
    let text = template::config(args, witness_arg);
    parse(args, &text, &key)?;

    let key_note = if stored_key.is_some() {
        new_file::write(&args.config, &text, Readers::All)?;
        "The key is the one in"
    } else {
        write_key_and_config(&key_path, &key, &args.config, &text)?;
        "The key is in"
    };
    writeln!(io::stdout(), "Wrote {}. {key_note} {}.", args.config.display(), key_path.display())?;
    write!(io::stdout(), "{interfaces}")?;
    if let Some(witness) = witness {
        writeln!(io::stdout(), "\n{TWO_SERVERS}\n{}", witness.explanation)?;
    }

    let written = ConfigArgs { config: args.config.clone(), id: None };
    let bundle = match check::inspect(&written, &args.config) {
        Ok((bundle, _)) => bundle,
        Err(ConfigLoadError(text)) => return exit_with(2, &text),
    };
    if !bundle.warnings.is_empty() {
        writeln!(io::stdout())?;
        print_problems(&bundle.warnings);
    }

    let me = (!bundle.elsewhere).then(|| bundle.config.my().id.as_str());
    let mut steps = Zeroizing::new(String::new());
    if me.is_some() {
        write!(steps, "\nStart flip on this server:\n\n  {}\n", start_command(args))?;
    }
    // A server that was given the key is one of the others.
    if args.key_file.is_none() {
        steps.push_str(&steps_on_others(args, witness_arg, &key, me));
    }

    let port = config.my().addr.port();
    writeln!(
        steps,
        "\nOpen UDP and TCP port {port} between the servers. `flip status` then shows the cluster."
    )?;
    print(&steps)?;
    Ok(ExitCode::SUCCESS)
}

fn refuse_misuse(args: &InitArgs, is_pair: bool) -> Result<()> {
    if new_file::exists(&args.config) {
        bail!(
            "{} already exists, so nothing was written. Edit it and run `flip reload`, or remove it to begin anew",
            args.config.display()
        );
    }
    if args.config.file_name().is_none_or(|name| name == KEY_FILE) {
        bail!("--config: expected a file such as cluster.json, which is not named `{KEY_FILE}`");
    }
    if args.witness.is_some() && !is_pair {
        bail!("--witness is only for two servers without an arbiter; with more, a majority decides");
    }
    Ok(())
}

fn choose_key(args: &InitArgs, stored: Option<&HexKey>, path: &Path) -> Result<HexKey> {
    let given = args.key_file.as_deref().map(keys::read).transpose()?;
    match (given, stored) {
        (Some(given), Some(stored)) if given != *stored => bail!(
            "{} has another key, so nothing was written. Remove it if no cluster uses it",
            path.display()
        ),
        (Some(given), _) => Ok(given),
        (None, Some(stored)) => Ok(stored.clone()),
        (None, None) => keys::random(),
    }
}

/// Loads a config as its first server would. Errors lack their lines, because there is no file yet.
fn parse(args: &InitArgs, text: &str, key: &HexKey) -> Result<Config> {
    let digits = Zeroizing::new(String::from(key.clone()));
    let id = args.servers.first().map(|server| server.id.as_str());
    let overrides = ConfigOverrides { id, key_file: Some(digits.as_bytes()), ..ConfigOverrides::default() };

    config::load(&ConfigSource { file: "", text }, &overrides).map(|loaded| loaded.config).map_err(
        |problems| {
            let errors = problems.iter().filter(|problem| problem.severity == config::Severity::Error);
            let lines: Vec<_> =
                errors.map(|problem| format!("\n  {}: {}", problem.path, problem.message)).collect();
            anyhow!("these arguments make no valid config, so nothing was written:{}", lines.concat())
        },
    )
}

/// Writes both files, or neither.
fn write_key_and_config(key_path: &Path, key: &HexKey, config_path: &Path, text: &str) -> Result<()> {
    keys::write(key_path, key)?;
    new_file::write(config_path, text, Readers::All).inspect_err(|_| drop(fs::remove_file(key_path)))
}

fn has_default_path(args: &InitArgs) -> bool {
    args.config == Path::new(DEFAULT_CONFIG_PATH)
}

fn start_command(args: &InitArgs) -> String {
    if has_default_path(args) {
        "sudo systemctl enable --now flip".to_owned()
    } else {
        format!("sudo flip --config {}", shell_quote(&args.config.to_string_lossy()))
    }
}

fn steps_on_others(
    args: &InitArgs,
    witness: Option<WitnessArg>,
    key: &HexKey,
    me: Option<&str>,
) -> Zeroizing<String> {
    let ids = args.servers.iter().chain(&args.arbiters).map(|server| server.id.as_str());
    let others: Vec<_> = ids.filter(|id| Some(*id) != me).collect();
    if others.is_empty() {
        return Zeroizing::default();
    }

    // `echo` is built into the shell, so `ps` does not show the key.
    let digits = Zeroizing::new(String::from(key.clone()));
    Zeroizing::new(format!(
        "\nOn {}, install flip and type this. It has the cluster's key, so keep it secret:\n\n  \
         echo {} | sudo flip init {}\n  {}\n",
        others.join(", "),
        *digits,
        arguments_on_others(args, witness),
        start_command(args)
    ))
}

fn arguments_on_others(args: &InitArgs, witness: Option<WitnessArg>) -> String {
    let mut words: Vec<_> = args.servers.iter().map(ToString::to_string).collect();
    let mut add = |option: &str, value: String| words.extend([option.to_owned(), value]);

    for arbiter in &args.arbiters {
        add("--arbiter", arbiter.to_string());
    }
    add("--address", args.addresses.join(","));
    if let Some(check) = &args.check {
        add("--check", check.to_string());
    }
    // An arbiter may be in another network, where it would find no interface.
    add("--interface", args.interface.as_deref().unwrap_or(AUTO).to_owned());
    if let Some(witness) = witness {
        add("--witness", witness.to_string());
    }
    if !has_default_path(args) {
        add("--config", args.config.to_string_lossy().into_owned());
    }
    add("--key-file", "-".to_owned());

    words.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
}
