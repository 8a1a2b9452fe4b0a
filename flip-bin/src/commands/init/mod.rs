//! `flip init`: writes the first config and the key, or the short file of a server that joins.
//!
//! The command that it prints for the other servers has everything that was found out here, so all
//! servers get the same file.

mod network;
mod script;
pub(super) mod steps;
mod template;

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use anyhow::{Result, anyhow, bail};
use flip_core::config::{
    self, Config, ConfigOverrides, ConfigProblem, ConfigSource, NamedScript, ScriptFileStatus, Severity,
};
use flip_core::hint::shell_operand;
use flip_systems::lua::Scripts;
use zeroize::Zeroizing;

use self::script::NewScript;
use crate::cli::{ConfigArgs, InitArgs, StateArgs, WitnessArg};
use crate::commands::check;
use crate::commands::output::{exit_with, print};
use crate::config::{ConfigLoadError, print_problems, read_alone};
use crate::paths;
use crate::shared::keys::{self, HexKey};
use crate::shared::new_file::{self, Readers};
use crate::shared::outcome::Outcome;

/// The key's file, relative to the config.
const KEY_FILE: &str = "key";

const TWO_SERVERS: &str = "\
Two servers cannot tell a dead peer from a cut cable. The safe way is a third server that only
votes: any small host will do (--arbiter). Without one, this config lets one server take over alone.";

/// A config that is ready to be written.
struct Draft {
    text: String,
    /// Lines about this host's network, for the operator.
    findings: String,
    /// Set for a cluster of two servers.
    witness: Option<WitnessArg>,
}

pub fn run(args: &InitArgs) -> Outcome {
    refuse_misuse(args)?;

    let key_path = args.config.with_file_name(KEY_FILE);
    let stored_key = new_file::exists(&key_path).then(|| keys::read(&key_path)).transpose()?;
    let key = choose_key(args, stored_key.as_ref(), &key_path)?;
    let script = args.script.as_ref().map(|script| NewScript::find(script, &args.config)).transpose()?;
    let draft = if args.join.is_empty() { draft_cluster(args, &key)? } else { draft_member(args, &key)? };

    let key_line = Zeroizing::new(String::from(key.clone()) + "\n");
    let new_script = script.as_ref().filter(|script| !script.is_installed);
    let mut files = vec![(args.config.as_path(), draft.text.as_str(), Readers::All)];
    files.extend(new_script.map(|script| (script.path.as_path(), script.text.as_str(), Readers::All)));
    files.extend(stored_key.is_none().then_some((key_path.as_path(), key_line.as_str(), Readers::Owner)));
    write_all(&files)?;

    let and_script = new_script.map(|script| format!(" and {}", script.path.display())).unwrap_or_default();
    let key_note = if stored_key.is_some() { "The key is the one in" } else { "The key is in" };
    writeln!(
        io::stdout(),
        "Wrote {}{and_script}. {key_note} {}.",
        args.config.display(),
        key_path.display()
    )?;
    write!(io::stdout(), "{}", draft.findings)?;

    let written = ConfigArgs { config: args.config.clone(), id: None };
    let inspected = read_alone(&written, &args.config)
        .and_then(|mut bundle| check::inspect(&mut bundle, &args.config).map(|_| bundle));
    let bundle = match inspected {
        Ok(bundle) => bundle,
        Err(ConfigLoadError(text)) => return exit_with(2, &text),
    };
    if !bundle.warnings.is_empty() {
        writeln!(io::stdout())?;
        print_problems(&bundle.warnings);
    }

    if let Some(warning) = leftover_state_warning(&bundle.config) {
        writeln!(io::stderr(), "\n{warning}")?;
    }

    print(&steps::after_init(args, &bundle, draft.witness, script.as_ref(), &key))
}

/// Names the state that an earlier daemon has left for a server of this config. The daemon would
/// resume that cluster. That is right if only the file was lost, so the operator has to decide.
fn leftover_state_warning(config: &Config) -> Option<String> {
    let state_dir = paths::state_dir(&StateArgs { state_dir: None, socket: None }).ok()?;
    let dirs = config.servers.iter().map(|server| paths::server_dir(&state_dir, &server.id));
    let used = dirs.filter(|dir| fs::read_dir(dir).is_ok_and(|mut files| files.next().is_some()));
    let used: Vec<_> = used.map(|dir| shell_operand(&dir.to_string_lossy())).collect();
    if used.is_empty() {
        return None;
    }

    let dirs = used.join(" ");
    Some(format!(
        "warning: the state directory has an earlier cluster in {dirs}. flip would go on with that cluster's \
         items, drains and key\n  help: for a new cluster, stop flip and run `rm -r {dirs}`. \
         Do the same on the other servers"
    ))
}

fn is_pair(args: &InitArgs) -> bool {
    args.servers.len() == 2 && args.arbiters.is_empty()
}

fn refuse_misuse(args: &InitArgs) -> Result<()> {
    if new_file::exists(&args.config) {
        bail!(
            "{} already exists, so nothing was written. Edit it and run `flip reload`. To begin anew, stop \
             flip on all servers, and remove this file and the state directory on each (docs/install.md)",
            args.config.display()
        );
    }
    if args.config.file_name().is_none_or(|name| name == KEY_FILE) {
        bail!("--config: expected a file such as cluster.json, which is not named `{KEY_FILE}`");
    }
    if args.witness.is_some() && !is_pair(args) {
        bail!("--witness is only for two servers without an arbiter; with more, a majority decides");
    }
    if !args.units.is_empty() && args.servers.len() + args.arbiters.len() == 2 {
        bail!(
            "a service must never run twice, and two servers cannot tell a dead peer from a cut cable. Add a \
             third that only votes: any small host will do (--arbiter)"
        );
    }
    if args.interface.is_some() && args.addresses.is_empty() && args.join.is_empty() {
        bail!("--interface is only for a cluster with an --address");
    }
    Ok(())
}

/// Drafts the config of a new cluster. The parser is the only judge of the arguments, and nothing
/// is written before it agrees.
fn draft_cluster(args: &InitArgs, key: &HexKey) -> Result<Draft> {
    let config = parse(args, &template::config(args, None), key)?;
    let mut findings =
        if args.interface.is_none() { network::find_interfaces(&config)? } else { String::new() };

    let mut witness = None;
    if is_pair(args) {
        let choice = network::choose_witness(args.witness, &config);
        findings += &format!("\n{TWO_SERVERS}\n{}\n", choice.explanation);
        witness = Some(WitnessArg(choice.ip));
    }

    let text = template::config(args, witness);
    parse(args, &text, key)?;
    Ok(Draft { text, findings, witness })
}

/// Drafts the config of a server that joins.
fn draft_member(args: &InitArgs, key: &HexKey) -> Result<Draft> {
    let [server] = &args.servers[..] else {
        bail!("--join: expected this one server, as in `flip init web4=10.0.0.4 --join 10.0.0.1`");
    };

    let text = template::join_config(args, &server.id, network::own_address(&server.host)?);
    parse(args, &text, key)?;
    Ok(Draft { text, findings: String::new(), witness: None })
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
        (None, None) if args.join.is_empty() => keys::random(),
        (None, None) => bail!(
            "--join needs the cluster's key, so nothing was written. Copy it to {}, or use --key-file",
            path.display()
        ),
    }
}

/// Loads a config as its first server would. Errors lack their lines, because there is no file yet.
fn parse(args: &InitArgs, text: &str, key: &HexKey) -> Result<Config> {
    let digits = Zeroizing::new(String::from(key.clone()));
    let holders = args.holders();
    let source = ConfigSource { file: "", text };

    // The user's script is compiled once it is in its place. The built-in ones say which systems
    // run services.
    let (names, built_in) = (config::script_names(&source).names, Scripts::default());
    let own_script = args.script.as_ref().map(|script| &script.name);
    let functions_of = |name: &String| built_in.get(name).filter(|_| Some(name) != own_script)?.exports();
    let functions: Vec<_> = names.iter().map(functions_of).collect();
    let scripts = names.iter().zip(&functions).map(|(name, functions)| NamedScript {
        name,
        found: functions.as_deref().map_or(ScriptFileStatus::Body, ScriptFileStatus::Functions),
    });
    let scripts = Vec::from_iter(scripts);

    let overrides = ConfigOverrides {
        id: holders.first().map(|server| server.id.as_str()),
        key_file: Some(digits.as_bytes()),
        scripts: &scripts,
        ..ConfigOverrides::default()
    };

    let loaded = if args.join.is_empty() {
        config::load(&source, &overrides).map(|loaded| loaded.config)
    } else {
        config::load_join_config(&source, &overrides).map(|loaded| loaded.config)
    };
    loaded.map_err(|problems| refusal(&problems))
}

fn refusal(problems: &[ConfigProblem]) -> anyhow::Error {
    let errors = problems.iter().filter(|problem| problem.severity == Severity::Error);
    let lines: Vec<_> = errors.map(|problem| format!("\n  {}: {}", problem.path, problem.message)).collect();
    anyhow!("these arguments make no valid config, so nothing was written:{}", lines.concat())
}

/// Writes all files, or none.
fn write_all(files: &[(&Path, &str, Readers)]) -> Result<()> {
    for (done, (path, text, readers)) in files.iter().enumerate() {
        new_file::write(path, text, *readers).inspect_err(|_| {
            files[..done].iter().for_each(|(path, ..)| drop(fs::remove_file(path)));
        })?;
    }
    Ok(())
}
