//! The benchmarks of `scripts/dev/bench` that run real processes.

use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use flip_core::config::IsolationPolicy;
use flip_tests::catalog_bench;
use flip_tests::cluster::flip_binary;
use flip_tests::edits_bench;
use flip_tests::failover::{self, Kind, What};
use flip_tests::flood;
use flip_tests::matrix::{self, Fault};
use flip_tests::membership_bench;
use flip_tests::rest_bench;
use flip_tests::services_bench;
use flip_tests::sites_bench;
use flip_tests::vip_bench;

/// Measures flip. Prints Markdown.
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measures the outages of a client, in a lab of network namespaces. Needs root and nftables.
    Failover(Failover),
    /// How long an address has two holders and how long none, by policy and fault, in the same lab.
    Matrix(Matrix),
    /// flip-cluster beside serf and chitchat: joins, deaths and traffic; and the gaps of its shards. Needs
    /// root.
    Membership(Membership),
    /// Members with shards that start at once, and their cost at rest beside etcd. Needs root.
    Shards(Shards),
    /// Measures the effect of forged datagrams on a cluster on loopback.
    Flood(Flood),
    /// How fast many addresses are answered again, what their renewal costs, and what a planned
    /// move loses, in the same lab.
    Vip(Vip),
    /// How soon a global item answers again after the faults of its site, in the same lab.
    Sites(SitesArgs),
    /// Edits a second that a majority has on disk, the status of many items, a new server that gets
    /// a large catalog, and placement by itself; on loopback.
    Catalog(Catalog),
    /// Whether daemons with many items keep their leases through an edit and a scrape a second; on
    /// loopback.
    Edits(Edits),
    /// Processor time and wake-ups of daemons at rest, with keepalived beside flip, in the same lab.
    Rest(Rest),
    /// The outages of a database in five situations, with Pacemaker beside flip, in the same lab.
    Services(Services),
}

#[derive(Args)]
struct Services {
    /// How often everything is done.
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// The programs that move the database.
    #[arg(long, value_delimiter = ',', default_value = "flip,flip-tuned,pacemaker,pacemaker-tuned")]
    tool: Vec<services_bench::Tool>,
    /// The kinds of resources.
    #[arg(long, value_delimiter = ',', default_value = "units,agents")]
    resources: Vec<services_bench::Resources>,
}

#[derive(Args)]
struct Rest {
    /// How many times in a row each cluster is measured.
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// How many addresses the holder has.
    #[arg(long, value_delimiter = ',', default_value = "1,1000")]
    addresses: Vec<usize>,
    /// How many connections the firewall of flip's holder tracks.
    #[arg(long, default_value_t = 0)]
    connections: u16,
    /// Seconds that a cluster gets to come to rest.
    #[arg(long, default_value_t = 30)]
    settle: u64,
    /// Seconds of each measurement. Addresses get a new lifetime every 20 s.
    #[arg(long, default_value_t = 20)]
    span: u64,
    /// The profile of flip.
    #[arg(long, default_value = "fast")]
    profile: String,
    /// The policies of servers that see no quorum.
    #[arg(long, value_delimiter = ',', default_value = "keep", value_parser = policy)]
    policy: Vec<IsolationPolicy>,
    /// How often keepalived advertises, milliseconds.
    #[arg(long, default_value_t = 100)]
    advert: u64,
}

#[derive(Args)]
struct SitesArgs {
    /// How often everything is done.
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// The percentage of datagrams between hosts that are lost.
    #[arg(long, default_value_t = 1)]
    loss: u8,
}

#[derive(Args)]
struct Catalog {
    /// How often everything is done.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Seconds that edits are made.
    #[arg(long, default_value_t = 10)]
    span: u64,
    /// Clients that make edits at the same time.
    #[arg(long, default_value_t = 48)]
    clients: usize,
    /// Items in the catalog that a new server gets; with two that are there before, a system may
    /// have 100,000.
    #[arg(long, default_value_t = 99_998)]
    items: usize,
    /// Items in the status.
    #[arg(long, default_value_t = 10_000)]
    shown: usize,
}

#[derive(Args)]
struct Edits {
    /// Items after the last edit.
    #[arg(long, default_value_t = 100_000)]
    items: usize,
    /// How many items are added, one each second.
    #[arg(long, default_value_t = 60)]
    edits: usize,
    /// The profile of flip.
    #[arg(long, default_value = "balanced")]
    profile: String,
}

#[derive(Args)]
struct Vip {
    /// How often everything is done.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// How many addresses the host has that dies.
    #[arg(long, value_delimiter = ',', default_value = "1,16,256")]
    addresses: Vec<usize>,
    /// How many addresses are renewed.
    #[arg(long, default_value_t = 1000)]
    renewed: usize,
    /// Seconds that renewals are watched.
    #[arg(long, default_value_t = 20)]
    span: u64,
    /// The profile of flip.
    #[arg(long, default_value = "fast")]
    profile: String,
}

#[derive(Args)]
struct Failover {
    /// How often everything is done.
    #[arg(long, default_value_t = 7)]
    runs: usize,
    /// The profiles of flip.
    #[arg(long, value_delimiter = ',', default_value = "balanced,fast,turbo")]
    profile: Vec<String>,
    /// Measures another program too.
    #[arg(long)]
    peer: Option<Peer>,
    /// How often the peer advertises, milliseconds.
    #[arg(long, value_delimiter = ',', default_value = "1000,100")]
    advert: Vec<u64>,
    /// Only these measurements.
    #[arg(long, value_delimiter = ',', value_parser = what)]
    only: Vec<What>,
    /// Seconds that lossy and healed networks are watched.
    #[arg(long, default_value_t = 60)]
    span: u64,
}

#[derive(Args)]
struct Matrix {
    /// How often every cell is done.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// How many runs of a cell at a time, each in a lab of its own.
    #[arg(long, default_value_t = 1)]
    at_once: usize,
    /// The policies of servers that see no quorum.
    #[arg(long, value_delimiter = ',', default_value = "keep,take,drop", value_parser = policy)]
    policy: Vec<IsolationPolicy>,
    /// Only these faults.
    #[arg(long, value_delimiter = ',', value_parser = fault)]
    only: Vec<Fault>,
    /// The profile of flip.
    #[arg(long, default_value = "balanced")]
    profile: String,
    /// Servers.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(3..=50))]
    hosts: u8,
    /// The lease, milliseconds.
    #[arg(long, default_value_t = 800)]
    lease: u64,
    /// Seconds after which the address of a dead daemon expires, unless the policy is drop.
    #[arg(long, default_value_t = 60)]
    orphan: u64,
    /// Seconds that a fault lasts.
    #[arg(long, default_value_t = 10)]
    hold: u64,
    /// Seconds that datagrams are lost.
    #[arg(long, default_value_t = 60)]
    loss: u64,
    /// Prints JSON with every single figure.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Peer {
    /// Debian's keepalived.
    Keepalived,
}

#[derive(Args)]
struct Membership {
    /// Sizes of the clusters.
    #[arg(long, value_delimiter = ',', default_value = "8,32,128")]
    nodes: Vec<usize>,
    /// How often each join and each death is measured.
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// The programs to compare.
    #[arg(long, value_delimiter = ',', default_value = "flip,serf,serf-tuned,chitchat,chitchat-tuned")]
    peer: Vec<membership_bench::Peer>,
}

#[derive(Args)]
struct Shards {
    /// Sizes of the clusters.
    #[arg(long, value_delimiter = ',', default_value = "32,128")]
    nodes: Vec<usize>,
    /// Numbers of shards.
    #[arg(long, value_delimiter = ',', default_value = "256,4096")]
    shards: Vec<usize>,
    /// How often each cluster is started.
    #[arg(long, default_value_t = 3)]
    runs: usize,
}

#[derive(Args)]
struct Flood {
    /// For how long.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Datagrams a second at most; the machine may give fewer.
    #[arg(long, default_value_t = 500_000)]
    rate: u32,
    /// Threads that send.
    #[arg(long, default_value_t = 1)]
    senders: u32,
}

fn what(name: &str) -> Result<What, String> {
    one_of(&What::ALL, name)
}

fn fault(name: &str) -> Result<Fault, String> {
    one_of(&Fault::ALL, name)
}

fn policy(name: &str) -> Result<IsolationPolicy, String> {
    one_of(&IsolationPolicy::NAMES, name)
}

fn one_of<T: Copy>(all: &[(&str, T)], name: &str) -> Result<T, String> {
    let found = all.iter().find(|(each, _)| *each == name);
    let names: Vec<_> = all.iter().map(|(name, _)| *name).collect();
    found.map(|(_, what)| *what).ok_or_else(|| format!("expected one of {}", names.join(", ")))
}

fn main() -> anyhow::Result<()> {
    match Cli::parse().command {
        Command::Failover(args) => {
            let mut kinds: Vec<_> = args.profile.into_iter().map(Kind::Flip).collect();
            if let Some(Peer::Keepalived) = args.peer {
                let adverts = args.advert.into_iter().map(Duration::from_millis);
                kinds.extend(adverts.map(|advert| Kind::Keepalived { advert, setting: "" }));
            }
            let all = || What::ALL.iter().map(|(_, what)| *what).collect();
            let what = if args.only.is_empty() { all() } else { args.only };
            let options =
                failover::Options { runs: args.runs, kinds, what, span: Duration::from_secs(args.span) };
            failover::run(&options, &flip_binary()?)
        }
        Command::Services(args) => {
            services_bench::run(&args.resources, &args.tool, args.runs, &flip_binary()?)
        }
        Command::Matrix(args) => {
            let all = || Fault::ALL.iter().map(|(_, fault)| *fault).collect();
            let options = matrix::Options {
                settings: matrix::Settings {
                    hosts: args.hosts.into(),
                    profile: args.profile,
                    lease: Duration::from_millis(args.lease),
                    orphan: Duration::from_secs(args.orphan),
                    hold: Duration::from_secs(args.hold),
                    loss: Duration::from_secs(args.loss),
                    ..matrix::Settings::default()
                },
                runs: args.runs,
                at_once: args.at_once,
                policies: args.policy,
                faults: if args.only.is_empty() { all() } else { args.only },
                json: args.json,
            };
            matrix::bench(&options, &flip_binary()?)
        }
        Command::Flood(args) => flood::bench(
            &flip_binary()?,
            flood::Options {
                span: Duration::from_secs(args.seconds),
                rate: args.rate,
                senders: args.senders.max(1),
            },
        ),
        Command::Catalog(Catalog { runs, span, clients, items, shown }) => {
            let span = Duration::from_secs(span);
            let options = catalog_bench::Options { runs, span, clients, items, shown };
            catalog_bench::run(&options, &flip_binary()?)
        }
        Command::Edits(Edits { items, edits, profile }) => {
            edits_bench::run(&edits_bench::Options { items, edits, profile }, &flip_binary()?)
        }
        Command::Sites(args) => sites_bench::run(args.runs.max(1), args.loss, &flip_binary()?),
        Command::Vip(args) => vip_bench::run(
            &vip_bench::Options {
                runs: args.runs.max(1),
                addresses: args.addresses,
                renewed: args.renewed,
                span: Duration::from_secs(args.span),
                profile: args.profile,
            },
            &flip_binary()?,
        ),
        Command::Rest(args) => rest_bench::run(
            &rest_bench::Options {
                runs: args.runs.max(1),
                addresses: args.addresses,
                connections: args.connections,
                settle: Duration::from_secs(args.settle),
                span: Duration::from_secs(args.span.max(1)),
                profile: args.profile,
                policies: args.policy,
                advert: Duration::from_millis(args.advert),
            },
            &flip_binary()?,
        ),
        Command::Membership(args) => membership_bench::run(&args.peer, &args.nodes, args.runs),
        Command::Shards(args) => membership_bench::start::run(&args.nodes, &args.shards, args.runs),
    }
}
