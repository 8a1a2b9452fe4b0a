//! `examples/edge` on three hosts, whose programs are killed, cut off, frozen and restarted.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use flip_lab::lab::{host_ip, vip};
use flip_tests::lab::{Lab, Who};
use flip_tests::processes::{Line, Processes, SECRET};
use flip_tests::until::until;
use rustix::process::Signal;

const IDS: [&str; 3] = ["edge1", "edge2", "edge3"];
const TIMEOUT: Duration = Duration::from_secs(90);

struct Edge {
    processes: Processes,
    /// The holder of each tenant that is up.
    holders: BTreeMap<String, String>,
    tokens: BTreeMap<String, u64>,
    /// The servers that have loaded the list in their present run.
    has_list: BTreeMap<String, bool>,
    /// It never accepts, so the kernel completes the connections.
    _upstream: TcpListener,
}

impl Edge {
    fn new() -> Result<Self> {
        let processes = Processes::in_lab(Lab::new(IDS.len())?)?;
        let mut config = include_str!("../../../../examples/edge/cluster.json")
            .replace("10.0.0.50", &vip(0).to_string())
            .replace("10.0.0.9:", &format!("{}:", host_ip(Who::Client)));
        for host in 0..IDS.len() {
            config = config
                .replace(&format!("\"10.0.0.{}\"", host + 1), &format!("\"{}\"", host_ip(Who::Host(host))));
        }

        let scratch = &processes.scratch;
        scratch.write("cluster.json", &config)?;
        scratch.write("key", SECRET)?;
        std::fs::set_permissions(
            scratch.path().join("key"),
            std::os::unix::fs::PermissionsExt::from_mode(0o600),
        )?;
        std::fs::create_dir(scratch.path().join("scripts"))?;
        scratch.write("scripts/dns.lua", include_str!("../../../../examples/edge/scripts/dns.lua"))?;

        let _upstream = processes.lab.enter(Who::Client, || TcpListener::bind("0.0.0.0:7000"))??;
        Ok(Self {
            processes,
            holders: BTreeMap::new(),
            tokens: BTreeMap::new(),
            has_list: BTreeMap::new(),
            _upstream,
        })
    }

    fn start(&mut self, host: usize) -> Result<()> {
        let dir = self.processes.scratch.path();
        let mut command = self.processes.lab.command(Who::Host(host), env!("CARGO_BIN_EXE_example-edge"))?;
        command.env("STATE_DIRECTORY", dir.join("state")).current_dir(dir);
        self.has_list.remove(IDS[host]);
        self.processes.start(IDS[host], command)
    }

    /// Ends or stops a process, which then does nothing for its tenants.
    fn halt(&mut self, host: usize, signal: Signal) -> Result<()> {
        self.processes.signal(IDS[host], signal)?;
        if signal == Signal::KILL {
            self.processes.running.remove(IDS[host]).context("it runs")?.wait(TIMEOUT)?;
        }
        self.holders.retain(|_, holder| holder != IDS[host]);
        Ok(())
    }

    fn admin(&self, host: usize, command: &str) -> Result<()> {
        let mut stream =
            self.processes.lab.enter(Who::Host(host), || TcpStream::connect("127.0.0.1:7100"))??;
        let mut answer = String::new();
        writeln!(stream, "{command}")?;
        stream.read_to_string(&mut answer)?;
        ensure!(answer == "ok\n", "{command}: {answer}");
        Ok(())
    }

    fn judge(&mut self, Line { name, text, .. }: Line) -> Result<()> {
        match Vec::from_iter(text.split(' '))[..] {
            ["up", tenant, token] => {
                let token: u64 = token.parse()?;
                let last = self.tokens.insert(tenant.to_owned(), token);
                ensure!(last <= Some(token), "{name} has {tenant} with {token}, after {last:?}");
                // The two lines come through different pipes.
                let deadline = Instant::now() + Duration::from_millis(100);
                while self.holders.contains_key(tenant) {
                    let line = self.processes.next_line(deadline);
                    self.judge(line.with_context(|| {
                        format!("{tenant} is up on {name} and on {}", self.holders[tenant])
                    })?)?;
                }
                self.holders.insert(tenant.to_owned(), name);
            }
            ["down", tenant] => self.holders.retain(|it, holder| it != tenant || *holder != name),
            _ => drop(self.has_list.insert(name, text == "list blocked with 1 hosts")),
        }
        Ok(())
    }

    /// Waits until exactly these hosts serve exactly these tenants.
    fn until_tenants(&mut self, tenants: &[&str], hosts: &[usize]) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        let ids = Vec::from_iter(hosts.iter().map(|host| IDS[*host]));
        loop {
            let is_used = |id: &&str| {
                self.holders.values().any(|holder| holder == id) && self.has_list.get(*id) == Some(&true)
            };
            let is_on_hosts = self.holders.values().all(|holder| ids.contains(&holder.as_str()));
            if self.holders.keys().eq(tenants) && ids.iter().all(is_used) && is_on_hosts {
                return Ok(());
            }
            let line = self.processes.next_line(deadline);
            let found = || {
                format!(
                    "expected {tenants:?} on {ids:?}, found {:?}\n{}",
                    self.holders,
                    self.processes.warnings(IDS)
                )
            };
            self.judge(line.with_context(found)?)?;
        }
    }

    /// Also waits until one of the hosts has the address, and each has the script's record.
    fn until_served(&mut self, tenants: &[&str], hosts: &[usize]) -> Result<()> {
        self.until_tenants(tenants, hosts)?;

        let (lab, scratch) = (&self.processes.lab, &self.processes.scratch);
        let has_address = |host: &&usize| lab.addresses(Who::Host(**host)).unwrap().contains(&vip(0));
        let has_record =
            |host: &usize| scratch.read(&format!("www.{}.hosts", IDS[*host])) == format!("{} www\n", vip(0));
        let is_served = || hosts.iter().filter(has_address).count() == 1 && hosts.iter().all(has_record);
        until("the address and its records", TIMEOUT, || self.processes.warnings(IDS), is_served);
        Ok(())
    }
}

#[test]
#[ignore = "system"]
fn no_tenant_is_up_twice_or_forgotten() -> Result<()> {
    const TENANTS: [&str; 3] = ["east", "south", "west"];
    const ALL: [usize; 3] = [0, 1, 2];

    let mut edge = Edge::new()?;
    ALL.into_iter().try_for_each(|host| edge.start(host))?;
    edge.until_tenants(&["north", "south"], &[0, 1])?;
    edge.admin(2, "add west")?;
    edge.admin(1, "remove north")?;
    edge.admin(0, "add east")?;
    edge.until_served(&TENANTS, &ALL)?;

    edge.halt(0, Signal::KILL)?;
    edge.until_served(&TENANTS, &[1, 2])?;
    edge.start(0)?;
    edge.until_served(&TENANTS, &ALL)?;

    edge.processes.lab.cut(1)?;
    edge.until_served(&TENANTS, &[0, 2])?;
    edge.processes.lab.heal()?;
    edge.until_served(&TENANTS, &ALL)?;

    edge.halt(0, Signal::STOP)?;
    edge.until_served(&TENANTS, &[1, 2])?;
    edge.processes.signal(IDS[0], Signal::CONT)?;
    edge.until_served(&TENANTS, &ALL)?;

    ALL.into_iter().try_for_each(|host| edge.halt(host, Signal::KILL))?;
    ALL.into_iter().try_for_each(|host| edge.start(host))?;
    edge.until_served(&TENANTS, &ALL)?;

    IDS.into_iter().try_for_each(|id| edge.processes.stop(id, Signal::TERM))
}
