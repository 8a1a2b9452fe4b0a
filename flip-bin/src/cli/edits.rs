//! The arguments of the commands that change the config of the cluster.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::Value;

use super::values::{HostPortArg, KeyValueArg, duration_in, parse_item_value, parse_period};
use super::{ClientArgs, ItemArgs};

#[derive(Debug, Subcommand)]
pub enum ItemCommand {
    #[command(flatten)]
    Edit(ItemEdit),
    #[command(flatten)]
    Operate(ItemOperation),
}

#[derive(Debug, Subcommand)]
pub enum ItemOperation {
    /// Stops an item until `flip item start`, and waits until no server has it.
    Stop(ItemArgs),
    /// Starts an item that was stopped, and waits until it is active.
    Start(ItemArgs),
    /// Stops and starts an item on the server that has it, and waits until it is active.
    ///
    /// The servers of a replicated item take turns.
    Restart {
        #[command(flatten)]
        target: ItemArgs,
        /// Restarts only this resource of a service, and those after it. `flip status` has the
        /// names.
        resource: Option<String>,
    },
    /// Ends the checks and repairs of an item, so that you can work on it.
    ///
    /// It still fails over if its server dies or loses its lease.
    Pause(ItemArgs),
    /// Watches and repairs a paused item again.
    Resume(ItemArgs),
}

#[derive(Debug, Subcommand)]
pub enum ItemEdit {
    /// Adds an item to the end of its system's list.
    #[command(allow_missing_positional = true)]
    Add {
        /// The system's name. Only needed if there are several systems.
        system: Option<String>,
        /// The item, as in `data` of a config: text such as 10.0.0.9/24@eth0, or JSON that begins with
        /// { or [.
        #[arg(value_name = "VALUE", value_parser = parse_item_value, required = true)]
        value: Value,
        #[command(flatten)]
        edit: EditArgs,
    },
    /// Changes settings of an item.
    #[command(override_usage = "flip item set [OPTIONS] [SYSTEM] <ITEM> <KEY=VALUE>...")]
    Set {
        /// The system's name. Only needed if several systems have an item of this name.
        system: String,
        /// The item's name, or one of its addresses.
        item: String,
        /// New settings, such as isolated=drop or checks='[…]'. The value is JSON or plain text; null
        /// removes the key.
        #[arg(value_name = "KEY=VALUE")]
        settings: Vec<KeyValueArg>,
        #[command(flatten)]
        edit: EditArgs,
    },
    /// Removes an item. The server that holds it releases it.
    #[command(allow_missing_positional = true)]
    Remove {
        /// The system's name. Only needed if several systems have an item of this name.
        system: Option<String>,
        /// The item's name, one of its addresses, or SYSTEM/NAME.
        #[arg(value_name = "ITEM", required = true)]
        item: String,
        #[command(flatten)]
        edit: EditArgs,
    },
}

#[derive(Debug, Args)]
pub struct MoveArgs {
    /// The item's name, one of its addresses, or SYSTEM/NAME.
    pub item: String,
    /// Id of the new home (preferred) server. The word `home` returns an item to its current home if
    /// `failback` has left it elsewhere.
    pub server: String,
    /// Does not wait for the item to move.
    #[arg(long)]
    pub no_wait: bool,
    #[command(flatten)]
    pub edit: EditArgs,
}

#[derive(Debug, Subcommand)]
pub enum ServerCommand {
    /// Adds a server, and prints the commands for its host.
    ///
    /// These contain the cluster's key. With --json, they are not printed.
    Add {
        /// The server's id.
        #[arg(value_name = "ID")]
        server: String,
        /// HOST or HOST:PORT, such as 10.0.0.4, web4.example.net or 10.0.0.4:2201. An IPv6 address with
        /// a port is written in brackets.
        address: HostPortArg,
        /// The systems whose items the server may hold. Without any, the server only votes.
        #[arg(long, value_name = "LIST", value_delimiter = ',')]
        systems: Vec<String>,
        /// Servers with a lower number come first when items are distributed.
        #[arg(long, value_name = "N")]
        priority: Option<u64>,
        /// Other keys of the server's entry in `servers`, such as config='{"interface":"eth1"}'.
        #[arg(long = "set", value_name = "KEY=VALUE")]
        settings: Vec<KeyValueArg>,
        #[command(flatten)]
        edit: EditArgs,
    },
    /// Prints the commands with which a new host takes the place of a server that is down.
    ///
    /// It keeps the server's id, settings and vote. The commands contain the cluster's key.
    #[command(mut_arg("json", |json| json.hide(true).conflicts_with("server")))]
    Replace {
        /// The server's id.
        #[arg(value_name = "ID")]
        server: String,
        /// The address of the new host, if it has another one: HOST or HOST:PORT.
        address: Option<HostPortArg>,
        #[command(flatten)]
        edit: EditArgs,
    },
    /// Changes settings of a server.
    Set(SetArgs),
    /// Removes servers. They release their items and lose their votes, and their daemons exit.
    ///
    /// If so many voters are permanently lost that the rest have no quorum, list all lost voters and
    /// add --force.
    Remove {
        /// The ids of the servers.
        #[arg(value_name = "ID", required = true)]
        ids: Vec<String>,
        #[command(flatten)]
        edit: EditArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum SystemCommand {
    /// Adds a system without items.
    Add {
        /// The system's name.
        name: String,
        /// The handler for the system's items: ip, run, memory, or the name of a script. Sets both `alive` and
        /// `down`.
        #[arg(long, value_name = "HANDLER")]
        handler: Option<String>,
        /// The servers that may hold its items. The system is added to their `systems`.
        #[arg(long, value_name = "SERVERS", value_delimiter = ',')]
        on: Vec<String>,
        /// Other keys of the system's entry in `cluster.system`, such as type=replicate, isolated=drop or
        /// config='{"interface":"eth1"}'.
        #[arg(value_name = "KEY=VALUE")]
        settings: Vec<KeyValueArg>,
        #[command(flatten)]
        edit: EditArgs,
    },
    /// Changes settings of a system. The items are not changed.
    Set(SetArgs),
    /// Removes a system with all its items.
    Remove {
        /// The system's name.
        name: String,
        #[command(flatten)]
        edit: EditArgs,
    },
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// The server's id or the system's name.
    pub name: String,
    /// New settings, such as priority=2 or systems='["ip"]'. The value is JSON or plain text; null
    /// removes the key. In an object, only the named keys change.
    #[arg(value_name = "KEY=VALUE", required = true)]
    pub settings: Vec<KeyValueArg>,
    #[command(flatten)]
    pub edit: EditArgs,
}

/// Options of all changes.
#[derive(Debug, Args)]
pub struct EditArgs {
    /// Returns as soon as the contacted server has saved the change, without waiting for replication.
    #[arg(long)]
    pub local: bool,
    /// Changes voters without the agreement of unreachable servers, and allows changing several at
    /// once. Use only if those servers are down; otherwise both sides of a partition may have a
    /// majority. Also allows a change that requires a restart to gain privileges.
    #[arg(long)]
    pub force: bool,
    /// Forces a quorum even if most addresses in `join` do not answer. Use only if the servers there
    /// are down.
    #[arg(long, requires = "force")]
    pub without_seeds: bool,
    /// Makes the change even if no server could hold an item that is served now, and does not wait
    /// for the items.
    #[arg(long)]
    pub allow_unserved: bool,
    /// Time to wait until a majority of the voters has saved the change, and its items are served
    /// again: 1s to 60s. By default 10s, and for the items also the `timeout` of their `down` and
    /// `alive` hooks.
    #[arg(long, value_name = "DURATION",
        value_parser = duration_in(Duration::from_secs(1)..=Duration::from_secs(60)))]
    pub timeout: Option<Duration>,
    /// Prints JSON: {"done": …} or {"error": …}.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

/// Lets the operator override unreachable servers.
#[derive(Clone, Copy, Debug, Args)]
pub struct ForceArgs {
    /// Proceeds even if required servers are unreachable. Use only if those servers are down.
    #[arg(long)]
    pub force: bool,
}

impl ForceArgs {
    /// Appends `?force=true` to a request path if the flag is set.
    pub fn append_query(self, path: &str) -> String {
        if self.force { format!("{path}?force=true") } else { path.to_owned() }
    }
}

#[derive(Debug, Args)]
pub struct ReloadArgs {
    /// Only shows what would change, and fails if the reload would be refused.
    #[arg(long)]
    pub dry_run: bool,
    /// Makes the running config equal to the file. That undoes commands, and removes servers that
    /// have joined.
    #[arg(long)]
    pub replace: bool,
    #[command(flatten)]
    pub force: ForceArgs,
    /// Forces a quorum even if most addresses in `join` do not answer. Use only if the servers there
    /// are down.
    #[arg(long, requires = "force")]
    pub without_seeds: bool,
    /// Applies the file even if no server could hold an item that is served now, and does not wait
    /// for the items.
    #[arg(long)]
    pub allow_unserved: bool,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct FreezeArgs {
    /// Pauses the health checks as well, so that services can be restarted. The default duration is 4
    /// h; see --for.
    #[arg(long)]
    pub checks: bool,
    /// Ends the freeze after this time, such as 30m, 1h or 2d.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_period)]
    pub length: Option<Duration>,
    #[command(flatten)]
    pub edit: EditArgs,
}
