//! The arguments of the commands that change the config of the cluster.

use clap::{Args, Subcommand};
use serde_json::Value;

use super::ClientArgs;
use super::values::{DurationArg, HostPortArg, KeyValueArg, parse_item_value};

#[derive(Debug, Subcommand)]
pub enum ItemCommand {
    /// Adds an item to the end of its system's list.
    Add(ItemAddArgs),
    /// Changes settings of an item.
    Set(ItemSetArgs),
    /// Removes an item. The server that holds it releases it.
    Remove(ItemRemoveArgs),
}

#[derive(Debug, Args)]
#[command(allow_missing_positional = true)]
pub struct ItemAddArgs {
    /// The system's name. Only needed if there are several systems.
    #[arg(value_name = "SYSTEM")]
    pub system: Option<String>,
    /// The item, as in `data` of a config: text such as 10.0.0.9/24@eth0, or JSON that begins with
    /// { or [.
    #[arg(value_name = "VALUE", value_parser = parse_item_value, required = true)]
    pub value: Value,
    #[command(flatten)]
    pub edit: EditArgs,
}

#[derive(Debug, Args)]
pub struct ItemSetArgs {
    /// The system's name.
    #[arg(value_name = "SYSTEM")]
    pub system: String,
    /// The item's name, or one of its addresses.
    #[arg(value_name = "ITEM")]
    pub item: String,
    /// New settings, such as isolated=drop or checks='[…]'. The value is JSON or plain text; null
    /// removes the key.
    #[arg(value_name = "KEY=VALUE", required = true)]
    pub settings: Vec<KeyValueArg>,
    #[command(flatten)]
    pub edit: EditArgs,
}

#[derive(Debug, Args)]
#[command(allow_missing_positional = true)]
pub struct ItemRemoveArgs {
    /// The system's name. Only needed if several systems have an item of this name.
    #[arg(value_name = "SYSTEM")]
    pub system: Option<String>,
    /// The item's name, one of its addresses, or SYSTEM/NAME.
    #[arg(value_name = "ITEM", required = true)]
    pub item: String,
    #[command(flatten)]
    pub edit: EditArgs,
}

#[derive(Debug, Args)]
pub struct MoveArgs {
    /// The item's name, one of its addresses, or SYSTEM/NAME.
    #[arg(value_name = "ITEM")]
    pub item: String,
    /// Id of the server that becomes its home. `home` sends an item that stays elsewhere
    /// (`failback`) back to its present home.
    #[arg(value_name = "SERVER")]
    pub server: String,
    /// Does not wait for the item to move.
    #[arg(long)]
    pub no_wait: bool,
    #[command(flatten)]
    pub edit: EditArgs,
}

#[derive(Debug, Subcommand)]
pub enum ServerCommand {
    /// Adds a server to the end of the list. Start its daemon with `--join`, or with a config
    /// file of a higher version that names it.
    Add(ServerAddArgs),
    /// Changes settings of a server.
    Set(SetArgs),
    /// Removes servers. They release their items and lose their votes, and their daemons exit.
    ///
    /// If so many voters are permanently lost that the rest have no quorum, name all of them and
    /// add
    /// --force.
    Remove(ServerRemoveArgs),
}

#[derive(Debug, Args)]
pub struct ServerAddArgs {
    /// Its id.
    #[arg(value_name = "ID")]
    pub server: String,
    /// HOST or HOST:PORT, such as 10.0.0.4, web4.example.net or 10.0.0.4:2201. An IPv6 address with
    /// a port is written in brackets.
    #[arg(value_name = "ADDRESS")]
    pub address: HostPortArg,
    /// The systems whose items it may hold. Without any, it only votes.
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub systems: Vec<String>,
    /// Servers with a lower number come first when items are distributed.
    #[arg(long, value_name = "N")]
    pub priority: Option<u64>,
    /// Other keys of its entry in `servers`, such as config='{"interface":"eth1"}'.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub settings: Vec<KeyValueArg>,
    #[command(flatten)]
    pub edit: EditArgs,
}

#[derive(Debug, Subcommand)]
pub enum SystemCommand {
    /// Adds a system without items. Servers take part if they have it in `systems`.
    Add(SystemAddArgs),
    /// Changes settings of a system. Its items stay.
    Set(SetArgs),
    /// Removes a system with all its items.
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
pub struct SystemAddArgs {
    /// Its name.
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The handler of its items: ip, memory, or the name of a script. It sets both `alive` and
    /// `down`.
    #[arg(long, value_name = "HANDLER")]
    pub handler: Option<String>,
    /// Other keys of its entry in `cluster.system`, such as type=replicate, isolated=drop or
    /// config='{"interface":"eth1"}'.
    #[arg(value_name = "KEY=VALUE")]
    pub settings: Vec<KeyValueArg>,
    #[command(flatten)]
    pub edit: EditArgs,
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// Its id or name.
    #[arg(value_name = "NAME")]
    pub name: String,
    /// New settings, such as priority=2 or systems='["ip"]'. The value is JSON or plain text; null
    /// removes the key. In an object, only the named keys change.
    #[arg(value_name = "KEY=VALUE", required = true)]
    pub settings: Vec<KeyValueArg>,
    #[command(flatten)]
    pub edit: EditArgs,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Its id or name.
    #[arg(value_name = "NAME")]
    pub name: String,
    #[command(flatten)]
    pub edit: EditArgs,
}

#[derive(Debug, Args)]
pub struct ServerRemoveArgs {
    /// Their ids.
    #[arg(value_name = "ID", required = true)]
    pub ids: Vec<String>,
    #[command(flatten)]
    pub edit: EditArgs,
}

/// Options of all changes.
#[derive(Debug, Args)]
pub struct EditArgs {
    /// Returns as soon as the contacted server has saved the change; it replicates it to the
    /// others.
    #[arg(long)]
    pub local: bool,
    /// Overrides unreachable servers: changes voters without their agreement, and several at once.
    /// Use it only if they are down; otherwise both sides of a split may have a majority. Also
    /// makes a change that needs privileges which flip has only after a restart.
    #[arg(long)]
    pub force: bool,
    /// Time to wait until a majority of the voters has saved the change: 1 to 60.
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=60))]
    pub timeout: u64,
    /// Prints JSON: {"done": …} or {"error": …}.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

/// Lets the operator override unreachable servers.
#[derive(Clone, Copy, Debug, Args)]
pub struct ForceArgs {
    /// Proceeds even if servers that have to agree are unreachable. Use it only if they are down.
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
    /// Only shows what would change, and which changes made by commands the file would revert.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub force: ForceArgs,
    #[command(flatten)]
    pub daemon: ClientArgs,
}

#[derive(Debug, Args)]
pub struct FreezeArgs {
    /// Pauses the health checks as well, so that services can be restarted. For 4 h unless --for
    /// says otherwise.
    #[arg(long)]
    pub checks: bool,
    /// Ends the freeze after this time, such as 30m, 1h or 2d.
    #[arg(long = "for", value_name = "TIME")]
    pub length: Option<DurationArg>,
    #[command(flatten)]
    pub edit: EditArgs,
}
