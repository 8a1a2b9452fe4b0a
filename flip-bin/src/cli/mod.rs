//! The command line. Its doc comments are the help text and the manual page.

mod edits;
pub(crate) mod help;
#[cfg(test)]
pub(crate) mod hint_command_tests;
mod init;
pub(crate) mod man;
mod values;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use flip_core::config::SeedAddress;
use flip_core::plan::WhatIf;

use crate::shared::api::NewSite;
use crate::shared::keys::KeyId;

pub use edits::{
    EditArgs, ForceArgs, FreezeArgs, ItemCommand, ItemEdit, ItemOperation, MoveArgs, ReloadArgs,
    ServerCommand, SetArgs, SystemCommand,
};
pub use init::{CheckArg, InitArgs, ScriptArg, WitnessArg};
pub use values::{HostPortArg, ImportSource, KeyValueArg};
use values::{duration_in, parse_duration, parse_new_item, parse_period};

/// The config file, unless the command line names another one.
pub const DEFAULT_CONFIG_PATH: &str = "/etc/flip/cluster.json";

/// Keeps addresses, jobs and services on one server each, and moves them when a server fails.
///
/// `flip --config FILE` runs the daemon in the foreground. SIGTERM stops it, after it has handed its
/// items over. Plain `flip` prints the help.
#[derive(Debug, Parser)]
#[command(name = "flip", version, arg_required_else_help = true)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Option<CliCommand>,
    /// The cluster's config, the same file on every server.
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_CONFIG_PATH)]
    pub config: PathBuf,
    #[command(flatten)]
    pub daemon: DaemonArgs,
}

#[derive(Debug, Args)]
pub struct DaemonArgs {
    /// Id of this server in the config. Default: the config's `id`, else the host name, else the
    /// server whose `ip` this host has.
    #[arg(short = 'n', long, value_name = "ID")]
    pub id: Option<String>,
    #[command(flatten)]
    pub state: StateArgs,
    /// Format of the log on standard error.
    #[arg(long, value_name = "FORMAT", default_value = "text", hide_short_help = true)]
    pub log: LogFormat,
    /// Overrides `log_level` of the config.
    #[arg(long, value_name = "LEVEL", hide_short_help = true)]
    pub log_level: Option<LogLevelArg>,
    /// Joins a running cluster through this server; the default port is 2200. May be repeated, or set
    /// as `join` in the config. The config must have `id`, `key` or `key_file`, and `bind`. Ignored
    /// if the server has joined before.
    #[arg(long, value_name = "HOST[:PORT]", hide_short_help = true)]
    pub join: Vec<SeedAddress>,
    /// Gives up joining after this time, such as 90s, and exits with code 1. By default the daemon
    /// keeps trying.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, hide_short_help = true)]
    pub join_timeout: Option<Duration>,
    /// Joins without items, even if the config has `systems`. To assign items later: `flip server
    /// set ID 'systems=["ip"]'`.
    #[arg(long, hide_short_help = true)]
    pub empty: bool,
}

#[derive(Debug, Args)]
pub struct ConfigArgs {
    /// The cluster's config, the same file on every server.
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_CONFIG_PATH)]
    pub config: PathBuf,
    /// Id of this server in the config. Default: the config's `id`, else the host name.
    #[arg(long, value_name = "ID")]
    pub id: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct StateArgs {
    /// The state directory, with one subdirectory for each server id. Default: /var/lib/flip, or for
    /// non-root users flip in $XDG_STATE_HOME or ~/.local/state. Read-only commands also search
    /// /var/lib/flip.
    #[arg(long, value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
    /// The daemon's Unix socket. Default: flip.sock in the server's state directory.
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Writes a first config and the key.
    ///
    /// Run it on one server, and it prints what to type on the others. For example: `flip init
    /// web1=10.0.0.1 web2=10.0.0.2 --arbiter vote=10.0.0.3 --address 10.0.0.50`. To try a script on
    /// one machine: `flip init --script job.lua`. No file is replaced. Exit code: 0 done, 1
    /// refused, and nothing was written.
    Init(InitArgs),
    /// Checks a config for errors and likely mistakes.
    ///
    /// On a server of the cluster, checks the file merged into the running config, and shows what
    /// `flip reload` would change. Without --config, takes the file of the daemon that runs here,
    /// if one does. Exit code: 0 valid, 1 warnings with --strict, 2 errors, or a reload would
    /// refuse the file.
    Check(CheckArgs),
    /// Simulates faults in the cluster of a config and measures the outages.
    ///
    /// Runs the daemon's logic in virtual time, and changes nothing on this host. For each item and
    /// kind of fault, prints the worst and the median time without a holder and with two holders, and
    /// the number of moves. `touched` counts the runs in which the fault affected the item; the other
    /// columns are about those runs. It takes the same config as `flip check`.
    ///
    /// Exit code: 0 done, 1 a guarantee of the config was violated, 2 errors in the config.
    Simulate(SimulateArgs),
    /// Shows servers and items as the daemon on this host sees them.
    ///
    /// The cluster is healthy if this server sees a quorum, all servers are up (or were stopped
    /// cleanly) with the same config, none was down a moment ago, each item is active exactly where
    /// it belongs and on no host outside of flip, and no fault leaves an item without a standby.
    ///
    /// The level is stricter. It is ok only if the cluster survives the loss of any one server, and
    /// critical if some item is not served.
    ///
    /// Exit code: 0 healthy, 1 not healthy, 2 no daemon. With --vippy: 0 whenever a daemon answers.
    Status(StatusArgs),
    /// Lists the servers of the cluster with their state.
    ///
    /// Exit code: 0 done, 2 no daemon.
    Members(InspectArgs),
    /// Lists the items with their servers and state.
    ///
    /// Exit code: 0 done, 2 no daemon.
    Items(InspectArgs),
    /// Lists the latest events; --follow also shows new ones.
    ///
    /// Events are numbered from the start of the daemon, which keeps the last 4096. The output
    /// shows how many older ones were discarded. With --json, each line is one event
    /// (docs/events.md), or {"lost": N}. Exit code: 0 done, 1 refused, 2 no daemon, or it exited.
    Events(EventsArgs),
    /// Shows how long addresses were unreachable or on two servers.
    ///
    /// The times are based on the addresses in the kernels of all servers, not on flip's own item
    /// states. In a trial, also shows the outages that flip would have had. Exit code: 0 done, 1
    /// refused, 2 no daemon.
    Outages(OutagesArgs),
    /// Checks whether this server holds an item, for scripts: `flip holds reports && run-reports`.
    ///
    /// The item may move right afterwards, so use `flip run` for a job that must not run twice.
    /// Prints only errors. Exit code: 0 held, 1 not held or no such item, 2 no daemon.
    Holds(HoldsArgs),
    /// Runs a command only while this server holds an item: `flip run reports -- make-reports`.
    ///
    /// Waits until this server holds the item, runs the command, and stops the command when the item
    /// moves away. If the item is "drop", the command and its child processes never run on two
    /// servers, even if flip is killed or stopped (exceptions: docs/run-details.md). Exit code: that of the command, or
    /// 128 plus the number of the signal that killed it; 124 the item moved away, 125 flip run itself
    /// failed, 126 the command cannot be executed, 127 command not found.
    Run(RunArgs),
    /// Explains the placement of an item.
    ///
    /// Shows the item's home, eligible servers, placement, pending steps and lease, unresponsive
    /// servers, and the last moves with their causes. This is the view of the daemon on this host.
    /// Exit code: 0 done, 1 no such item, 2 no daemon.
    Why(WhyArgs),
    /// Shows what would move if servers failed, returned or were drained.
    ///
    /// All options combine into one scenario. Nothing is changed: the daemon only computes the final
    /// placement. Exit code: 0 every item would be held, 1 refused, 2 no daemon, 3 some items would
    /// be held by no server.
    Plan(PlanArgs),
    /// Prints the metrics of the daemon on this host for Prometheus.
    ///
    /// Exit code: 0 done, 2 no daemon.
    Metrics(ClientArgs),
    /// Shows the cluster live on the terminal, with keys to move items and to drain servers.
    ///
    /// `?` lists the keys. Exit code: 0 quit with q, 1 no terminal, 2 no daemon.
    Top(ClientArgs),
    /// Moves all items off a server, for instance before maintenance.
    ///
    /// The server keeps its vote, and gets no items until `flip undrain`, unless
    /// it is the last resort (`drained_as_last_resort`).
    ///
    /// Exit code: 0 the server is empty and safe to stop (with --no-wait: the items are moving), 1
    /// refused, or an item would have no holder, 2 no daemon. With exit code 1, the command prints
    /// what to wait for, and the server is not drained. So `flip drain && reboot` interrupts no item,
    /// and `flip drain --wait 10m && reboot` no connection that ends within ten minutes, if `finish`
    /// is set for the addresses.
    Drain(DrainArgs),
    /// Adds, changes, removes, stops, starts and pauses items of the running cluster.
    ///
    /// All servers apply the change and keep it when they restart. Exit code: 0 a majority of the
    /// voters has saved the change (with --local: the server that was asked), 1 refused, 2 no daemon,
    /// 3 changed, but not saved by a majority within --timeout: the change is replicated later, so do
    /// not repeat the command.
    #[command(subcommand)]
    Item(ItemCommand),
    /// Adds, changes and removes servers of the running cluster.
    ///
    /// Voters are added and removed one at a time, and only if a majority of the voters agrees.
    /// Exit code: as for flip item.
    #[command(subcommand)]
    Server(ServerCommand),
    /// Removes this server from the cluster, and stops its daemon.
    ///
    /// The server first hands over its items and its vote. Exit code: as for flip item.
    Leave(EditArgs),
    /// Adds, changes and removes systems of the running cluster.
    ///
    /// Exit code: as for flip item.
    #[command(subcommand)]
    System(SystemCommand),
    /// Changes an item's home server, and waits for the item to move.
    ///
    /// The item keeps this home until it is moved again, even if that server fails and returns.
    /// Exit code: 0 done, 1 refused, 2 no daemon, 3 the home is changed, but the server cannot take
    /// the item now, or a majority of the voters has not saved the change within --timeout.
    Move(MoveArgs),
    /// Allows a drained server to hold items again.
    ///
    /// Exit code: 0 done, 1 refused, 2 no daemon.
    Undrain(ServerArgs),
    /// Suspends failback and rebalancing during maintenance.
    ///
    /// No item fails back or moves to a new server until `flip unfreeze`, or the end of --for. If a
    /// server fails, others still take over its items, and `flip move` and `flip drain` work. With
    /// `--checks`, an item also stays while its service is restarted. `flip status` shows who
    /// froze the cluster. Exit code: as for `flip item`.
    Freeze(FreezeArgs),
    /// Ends `flip freeze`: failback and rebalancing resume.
    ///
    /// Exit code: as for `flip item`.
    Unfreeze(EditArgs),
    /// Switches from another tool to flip, or back, without an outage.
    ///
    /// In a trial, another tool holds the addresses, and flip only observes (docs/keepalived.md).
    #[command(subcommand)]
    Trial(TrialCommand),
    /// Shows and changes the sites of a federation.
    ///
    /// Exit code: 0 done, 1 refused, and nothing has changed, 2 no daemon.
    #[command(subcommand)]
    Dc(DcCommand),
    /// Confirms that an unclean item is released, so that another server may take it.
    ///
    /// An item is unclean if its down hook did not finish in time: the item may still be active on
    /// its server. Verify that it is released first; flip does not check. Exit code: 0 done, 1
    /// refused, 2 no daemon.
    ConfirmReleased(ItemArgs),
    /// Forgets the failures of an item on all servers, and retries its failed hooks.
    ///
    /// Use after fixing the cause. A service may then return to a server on which it has failed.
    /// Exit code: 0 done, 1 refused, 2 no daemon.
    Retry(ItemArgs),
    /// Takes down what a killed daemon left on this host.
    ///
    /// Removes its addresses, and runs `down` for its `drop` items of scripts and programs. The
    /// service runs this command from `ExecStopPost=`. Refuses to run while a daemon is running or
    /// suspended. Exit code: 0 everything was removed, 1 something could not be removed, 3 a daemon
    /// is running.
    Release(ReleaseArgs),
    /// Takes the items of scripts down when their daemon dies or hangs. flip starts this by itself.
    #[command(hide = true)]
    Guard(GuardArgs),
    /// Runs programs for the daemon, as the unit `flip-host@`.
    #[command(hide = true)]
    Executor,
    /// Resets this host if an item does not stop in time, as the unit `flip-watchdog`.
    #[command(hide = true)]
    Watchdog,
    /// Reloads the config and the scripts, and restarts plugins that changed.
    ///
    /// All files are checked first: if one has an error, nothing changes, and the error is shown
    /// with file and line. Hooks that are running finish with the old version. What you have
    /// edited in the config applies to the whole cluster. SIGHUP does the same. Exit code: 0 done, 1
    /// refused, 2 no daemon, 3 changed, but not saved by a majority in time.
    Reload(ReloadArgs),
    /// Prints the running config as a config file, including changes made by commands.
    ///
    /// `flip export > new.json` writes a loadable file. Homes set by `flip move` are exported as
    /// `prefer`. Comments are lost. Without --config, the per-server settings come from the running
    /// daemon's file. Exit code: 0 done, 1 refused, 2 no daemon.
    Export(ExportArgs),
    /// Announces the addresses of an item on this server again.
    ///
    /// Use when a switch or a host still sends traffic to another server. Without ITEM, announces all
    /// items of this server, as SIGUSR1 does. Exit code: 0 done, 1 refused (another server holds the
    /// item; the error names that server), 2 no daemon.
    Announce(AnnounceArgs),
    /// Lists and changes the keys of the running cluster.
    ///
    /// To replace the key, add a new one, use it, and remove the old one. Each step waits until all
    /// servers that are up have confirmed it, and the cluster keeps working. Exit code: 0 done, 1
    /// refused, 2 no daemon.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Runs hooks manually.
    #[command(subcommand)]
    Hook(HookCommand),
    /// Kills a server of a small test cluster and shows the failover.
    ///
    /// As root, three daemons run in network namespaces with two virtual IPs, and a client measures
    /// the outage; otherwise they run on loopback with items in memory. Everything is cleaned up.
    Demo(DemoArgs),
    /// Prints a new random key, for `key_file` in the config.
    Keygen(KeygenArgs),
    /// Converts a config of keepalived, vippy, yaim, wackamole or LINK.
    ///
    /// Prints the result, with comments on settings that behave differently in flip. Values to fill
    /// in are listed on standard error. Exit code: 0 done, 1 an address could not be imported, 2 the
    /// input cannot be read.
    Import(ImportArgs),
    /// Prints the manual page: `flip man | man -l -`.
    Man,
    /// Prints a completion script.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Args)]
pub struct KeygenArgs {
    /// Writes the key to this new file, which only its owner may read. An existing file is not
    /// replaced.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The files of the other tool: of one server, or of all servers together.
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
    /// The tool that the files belong to. Default: detected from their content.
    #[arg(long, value_name = "TOOL")]
    pub from: Option<ImportSource>,
    /// Leaves the addresses with the other tool until `flip trial end`. flip only reports what it
    /// would do.
    #[arg(long)]
    pub trial: bool,
    /// Writes the config to this new file. An existing file is not replaced.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ReleaseArgs {
    /// Removes only the addresses of the daemon with this config. If the config is omitted or
    /// invalid, removes the addresses of every flip daemon on this host.
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Id of this server in the config. Default: the config's `id`, else the host name.
    #[arg(long, value_name = "ID", requires = "config")]
    pub id: Option<String>,
    #[command(flatten)]
    pub state: StateArgs,
    /// Removes the addresses even if a daemon is running. The daemon then restores them. Runs no hooks.
    #[arg(long)]
    pub force: bool,
    /// For `ExecStopPost=`: keeps the addresses if the daemon crashed after it had run for ten
    /// seconds, because systemd will restart it. Always keeps connections that are draining after a
    /// planned move (`finish`).
    #[arg(long)]
    pub unless_restarted: bool,
}

#[derive(Debug, Args)]
pub struct GuardArgs {
    /// The server's directory in the state dir.
    pub dir: PathBuf,
    /// The daemon that sends heartbeats to standard input. Default: it has ended.
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
    pub daemon: Option<i32>,
    /// Leaves a slow `down` to the daemon that is about to start.
    #[arg(long)]
    pub restart_follows: bool,
    /// Format of the log on standard error.
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log: LogFormat,
}

#[derive(Debug, Args)]
pub struct SimulateArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// Number of runs for each kind of fault.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    pub seeds: u64,
    /// The kinds of faults.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "power-off,kill,freeze,leave,cut,split,loss",
        value_parser = clap::builder::PossibleValuesParser::new(flip_core::sim::FAMILIES.iter().copied()))]
    pub faults: Vec<String>,
    /// Prints JSON.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub state: StateArgs,
}

#[derive(Debug, Args)]
pub struct CheckArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// The path at which the file will be installed, when checking a copy. Relative paths in the
    /// config are resolved against this path.
    #[arg(long = "as", value_name = "FILE")]
    pub place: Option<PathBuf>,
    /// Exits with 1 if there are warnings.
    #[arg(long)]
    pub strict: bool,
    #[command(flatten)]
    pub state: StateArgs,
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The config file of this server, for per-server settings such as `key_file`.
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_CONFIG_PATH)]
    pub config: PathBuf,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    pub daemon: ClientArgs,
    /// Prints JSON, one line each time.
    #[arg(long)]
    pub json: bool,
    /// Shows the status again after every change, until interrupted.
    #[arg(short, long)]
    pub watch: bool,
    /// Also shows the servers of a healthy cluster, generations, hashes, the fence and the privileges.
    #[arg(short, long)]
    pub verbose: bool,
    /// Prints the status in the format of `vippyctl status`: the state of this server and the owner
    /// of each group.
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub vippy: bool,
    /// Prints one line, and exits as a Nagios plugin does: 0 ok, 1 warning, 2 critical, 3 no
    /// daemon.
    #[arg(long, conflicts_with_all = ["json", "watch", "vippy", "verbose"])]
    pub nagios: bool,
    /// Waits for at most so long, such as 5m, until it is safe to take any one server away. Exits
    /// with 0 then, and otherwise with 1, or with 2 if no daemon answers.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration,
        conflicts_with_all = ["watch", "vippy", "nagios"])]
    pub wait: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Prints JSON.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct OutagesArgs {
    /// Shows only this recent period, such as 30m, 1h or 2d. Default: all records.
    #[arg(long, value_name = "DURATION", value_parser = parse_period)]
    pub since: Option<Duration>,
    #[command(flatten)]
    pub inspect: InspectArgs,
}

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Keeps printing new events until interrupted.
    #[arg(short, long)]
    pub follow: bool,
    /// Starts at this sequence number; 0 is the start of the daemon.
    #[arg(long, value_name = "SEQ", default_value_t = 0)]
    pub from: u64,
    /// Prints one JSON object per line.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct WhyArgs {
    /// The item's name as `flip status` shows it, one of its addresses, or SYSTEM/NAME.
    pub item: String,
    /// Also shows the votes on servers that do not answer, and each voter's answer about the lease.
    #[arg(short, long)]
    pub verbose: bool,
    #[command(flatten)]
    pub inspect: InspectArgs,
}

#[derive(Debug, Args)]
pub struct PlanArgs {
    /// Assumes that this server fails. All of these options may be given several times.
    #[arg(long, value_name = "SERVER")]
    pub down: Vec<String>,
    /// Assumes that this server returns and stays up.
    #[arg(long, value_name = "SERVER")]
    pub up: Vec<String>,
    /// Assumes that this server is drained.
    #[arg(long, value_name = "SERVER")]
    pub drain: Vec<String>,
    /// Assumes that this server is no longer drained.
    #[arg(long, value_name = "SERVER")]
    pub undrain: Vec<String>,
    /// Assumes that this item is added to the end of its system's list.
    #[arg(long, value_name = "SYSTEM/ITEM", value_parser = parse_new_item)]
    pub add: Vec<WhatIf>,
    #[command(flatten)]
    pub inspect: InspectArgs,
}

#[derive(Debug, Subcommand)]
pub enum DcCommand {
    /// Adds a site to the federation. If any site cannot participate, nothing changes.
    Add {
        /// The site's name and address, as set in `federation` in that site's config.
        #[arg(value_name = "NAME,IP,PORT")]
        site: NewSite,
        #[command(flatten)]
        daemon: ClientArgs,
    },
    /// Lists the sites.
    List(InspectArgs),
    /// Removes a site, after its global items have moved.
    Remove {
        /// The site's name.
        name: String,
        #[command(flatten)]
        daemon: ClientArgs,
    },
    /// Shows the sites with their global items, and problems that need attention.
    Status(InspectArgs),
}

/// Selects the daemon to connect to.
#[derive(Debug, Args)]
pub struct ClientArgs {
    /// Queries the federation instead of this cluster: sites are shown as servers, with global items.
    #[arg(long)]
    pub global: bool,
    #[command(flatten)]
    pub state: StateArgs,
    /// Selects the daemon by server id, if several share a state directory.
    #[arg(long, value_name = "ID")]
    pub id: Option<String>,
    /// Connects over TCP: http://IP:PORT or https://HOST:PORT, as set in `admin` in the daemon's
    /// config.
    #[arg(long, value_name = "URL", conflicts_with_all = ["state_dir", "socket", "id"])]
    pub api: Option<String>,
    /// The file with the token for --api.
    #[arg(long, value_name = "FILE", requires = "api")]
    pub token_file: Option<PathBuf>,
    /// Trusts only the certificates in this PEM file.
    #[arg(long, value_name = "FILE", requires = "api")]
    pub ca: Option<PathBuf>,
    /// Uses the client certificate in this PEM file, which also has its private key.
    #[arg(long, value_name = "FILE", requires = "api")]
    pub client_cert: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct AnnounceArgs {
    #[command(flatten)]
    pub daemon: ClientArgs,
    /// The item, as in `data` of the config.
    pub item: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum HookCommand {
    /// Runs one hook on this host, outside any cluster, and shows its log, programs, result and
    /// time.
    ///
    /// This is not a dry run: ip_up adds the address to the interface, without a lifetime, and
    /// requires the privileges to do so. It takes the same config as `flip check`. `check` runs the
    /// check function of a script, or the `checks` of the config if the handlers are native. Exit
    /// code: 0 success, 1 the hook failed, 2 it could not run.
    Run(HookRunArgs),
}

#[derive(Debug, Args)]
pub struct HookRunArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// The system's name in the config.
    pub system: String,
    /// The hook.
    pub hook: HookArg,
    /// The item, as in `data` of the config. `items` takes none, nor does the `preflight` of a pool.
    #[arg(required_if_eq_any = ["alive", "down", "check", "observe", "announce", "post"].map(|hook| ("hook", hook)))]
    pub item: Option<String>,
    /// Answers the script's HTTP requests and programs from this file, and fails if they differ from it. Nothing waits or acts.
    #[arg(long, value_name = "FILE")]
    pub answers: Option<PathBuf>,
    /// Writes such a file from the real answers, without secrets.
    #[arg(long, value_name = "FILE", conflicts_with = "answers")]
    pub record: Option<PathBuf>,
    #[command(flatten)]
    pub state: StateArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum HookArg {
    /// Brings the item up.
    Alive,
    /// Takes the item down.
    Down,
    /// Checks the item.
    Check,
    /// Asks the script whether the item is here.
    Observe,
    /// Asks the script whether this server could take the item over.
    Preflight,
    /// Announces the item.
    Announce,
    /// Runs the script under `post`, as after the item has arrived.
    Post,
    /// Prints the list of the script under `pool`.
    Items,
}

#[derive(Debug, Args)]
pub struct HoldsArgs {
    /// The item's name, one of its addresses, or SYSTEM/NAME.
    pub item: String,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct RunArgs {
    /// The item's name, one of its addresses, or SYSTEM/NAME.
    pub item: String,
    /// Exits after two seconds with code 0 if another server holds the item. For cron and timers.
    #[arg(long)]
    pub no_wait: bool,
    /// Runs the command as this user.
    #[arg(long, value_name = "NAME", requires = "command")]
    pub user: Option<String>,
    /// How long the command may take to exit after SIGTERM when the item moves to another server.
    #[arg(long, value_name = "DURATION", default_value = "10s",
        value_parser = duration_in(Duration::ZERO..=Duration::from_secs(3600)))]
    pub grace: Duration,
    /// Selects the daemon by server id, if several share a state directory.
    #[arg(long, value_name = "ID")]
    pub id: Option<String>,
    #[command(flatten)]
    pub state: StateArgs,
    /// The command and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
pub enum TrialCommand {
    /// Ends the trial: flip takes over the addresses.
    ///
    /// Adds an unannounced copy of each address, shows how to stop the other tool, and waits for that
    /// tool to stop. Each address stays on its server. Exit code: 0 done, 1 refused, and nothing has
    /// changed, 2 no daemon.
    End(TrialArgs),
    /// Begins a trial: the other tool takes over the addresses.
    ///
    /// Shows how to start the other tool, and waits until that tool holds each address on one server.
    /// Otherwise flip keeps the addresses. Exit code: 0 done, 1 refused, and flip has the addresses,
    /// 2 no daemon.
    Begin(TrialArgs),
}

#[derive(Debug, Args)]
pub struct TrialArgs {
    /// Limits the command to this system. Default: all systems with addresses.
    pub system: Option<String>,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Adds a key. All servers accept the key, but do not yet encrypt with it.
    ///
    /// `flip key add generate > FILE` makes a new key and writes it to FILE, for `key_file` in the
    /// config.
    Add(KeyAddArgs),
    /// Lists the keys, the one in use, and the servers that know each key.
    List(InspectArgs),
    /// Makes all servers use this key.
    ///
    /// Then put the key into the config of every server: a server that starts without its state
    /// directory has only the key in its config.
    Use(KeyIdArgs),
    /// Removes a key that is not in use. Servers still accept it for ten seconds.
    Remove(KeyIdArgs),
}

/// Where the key to add comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum KeySource {
    /// Generates a key, and prints it once the servers have received it.
    Generate,
    /// Uses the key from the daemon's config file.
    Config,
}

#[derive(Debug, Args)]
#[group(skip)]
#[command(group = clap::ArgGroup::new("which").required(true).args(["file", "generate"]))]
pub struct KeyAddArgs {
    /// The file with the key, 64 hexadecimal digits; `-` for standard input.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Where the key comes from, without --file.
    #[arg(value_name = "generate|config")]
    pub generate: Option<KeySource>,
    #[command(flatten)]
    pub force: ForceArgs,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct KeyIdArgs {
    /// The key's id, as `flip key list` shows it.
    pub key: KeyId,
    #[command(flatten)]
    pub force: ForceArgs,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct ServerArgs {
    /// The server's id. Default: the server that is contacted.
    pub server: Option<String>,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct DrainArgs {
    #[command(flatten)]
    pub server: ServerArgs,
    /// Does not wait for the items to move.
    #[arg(long)]
    pub no_wait: bool,
    /// Also waits for the server's open connections to drain (`finish`), but no longer than this:
    /// `90s`, `10m`, `2h`. Remaining connections are then reset.
    #[arg(long, value_name = "DURATION", conflicts_with = "no_wait", value_parser = parse_period)]
    pub wait: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct ItemArgs {
    /// The item's name, as `flip status` shows it, or one of its addresses.
    pub item: String,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct DemoArgs {
    /// The timing profile to demonstrate.
    #[arg(long, default_value = "fast", value_parser = ["lan", "balanced", "fast", "turbo"])]
    pub profile: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// One line per event with its fields.
    Text,
    /// One JSON object per line.
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogLevelArg {
    Debug,
    Info,
    Warning,
    Error,
    Fatal,
}

impl From<LogLevelArg> for flip_core::config::LogLevel {
    fn from(level: LogLevelArg) -> Self {
        match level {
            LogLevelArg::Debug => Self::Debug,
            LogLevelArg::Info => Self::Info,
            LogLevelArg::Warning => Self::Warning,
            LogLevelArg::Error => Self::Error,
            LogLevelArg::Fatal => Self::Fatal,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_system_of_an_item_to_be_removed_may_be_left_out() {
        let names = |words: &[&str]| {
            let cli = Cli::try_parse_from([&["flip", "item", "remove"], words].concat()).expect("words");
            match cli.command {
                Some(CliCommand::Item(ItemCommand::Edit(ItemEdit::Remove { system, item, .. }))) => {
                    (system, item)
                }
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(names(&["x"]), (None, "x".to_owned()));
        assert_eq!(names(&["job", "x", "--local"]), (Some("job".to_owned()), "x".to_owned()));
        assert!(Cli::try_parse_from(["flip", "item", "remove"]).is_err());
    }
}
