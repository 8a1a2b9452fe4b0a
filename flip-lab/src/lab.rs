//! Servers, a client and the bridge between them, in network namespaces without names.
//!
//! A [`Lab`] cannot be seen from outside, and leaves nothing behind when the process that built it
//! ends, however it ends: namespaces live as long as their descriptors, and the kernel kills each
//! process together with the thread that forked it. (Processes that such a process has started are
//! killed with its group, and only when its [`Process`] is dropped.)

mod build;
mod delay;
mod faults;
pub(crate) mod netlink;
mod plan;
mod process;
mod scratch;
mod tap;

use std::ffi::OsStr;
use std::fs;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use build::Wiring;
pub use delay::DelayLine;
use faults::Faults;
use netlink::Netlink;
pub use plan::{INTERFACE, Who, host_ip, host_ip6, vip, vip6};
use plan::{MAX_HOSTS, full_prefix};
use process::Spawner;
pub(crate) use process::wait_readable;
pub use process::{Process, exists};
pub use scratch::Scratch;
pub use tap::Tap;

/// The packets and bytes that an interface has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Packets received.
    pub packets_in: u64,
    /// Bytes received, Ethernet headers included.
    pub bytes_in: u64,
    /// Packets sent.
    pub packets_out: u64,
    /// Bytes sent, Ethernet headers included.
    pub bytes_out: u64,
}

/// The namespaces, the cables between them, and the active faults.
///
/// A clone is the same lab. When the last clone is dropped, the lab ends with every process in it.
#[derive(Clone)]
pub struct Lab(Arc<Inner>);

struct Inner {
    // First, because dropping it kills the processes in the namespaces.
    spawner: Spawner,
    wiring: Wiring,
    faults: Mutex<Faults>,
}

impl Lab {
    /// Builds a lab with a number of hosts and one client.
    ///
    /// # Errors
    /// Without root, without nftables, or when the kernel refuses.
    pub fn new(hosts: usize) -> anyhow::Result<Self> {
        ensure!((1..=MAX_HOSTS).contains(&hosts), "a lab has 1 to {MAX_HOSTS} hosts, not {hosts}");
        available().map_err(anyhow::Error::msg)?;
        let wiring = Wiring::new(hosts).context("cannot build the lab")?;
        Ok(Self(Arc::new(Inner { spawner: Spawner::start()?, wiring, faults: Mutex::default() })))
    }

    /// Returns the number of hosts.
    #[must_use]
    pub fn hosts(&self) -> usize {
        self.0.wiring.hosts.len()
    }

    /// Runs `f` on a thread of its own inside a namespace, and returns its result. Sockets that it
    /// opens stay in that namespace, wherever they are used.
    ///
    /// # Errors
    /// When there is no such host.
    pub fn enter<T: Send>(&self, who: Who, f: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
        self.0.wiring.of(who)?.enter(f)
    }

    /// Returns a command whose process will run inside a namespace, lead a process group, and be
    /// killed when the thread that started it ends. Start it with [`Lab::spawn`].
    ///
    /// # Errors
    /// When there is no such host.
    pub fn command(&self, who: Who, program: impl AsRef<OsStr>) -> anyhow::Result<Command> {
        let namespace = self.0.wiring.of(who)?.descriptor()?;
        let mut command = Command::new(program);
        command.process_group(0);
        // SAFETY: between fork and exec this makes two system calls and allocates nothing.
        unsafe {
            command.pre_exec(move || {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
                set_parent_process_death_signal(Some(Signal::KILL))?;
                Ok(())
            });
        }
        Ok(command)
    }

    /// Starts a command from [`Lab::command`], on a thread that lives as long as the lab.
    ///
    /// # Errors
    /// When the program cannot be started.
    pub fn spawn(&self, command: Command) -> anyhow::Result<Process> {
        self.0.spawner.spawn(command)
    }

    /// Adds an address to the interface of a place, with prefix 32 or 128, and waits until the
    /// place would answer a request for it.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn add_address(&self, who: Who, ip: IpAddr) -> anyhow::Result<()> {
        self.enter(who, || {
            Netlink::open()?.add_address(INTERFACE, ip, full_prefix(ip))?;
            wait_solicitable(ip)
        })?
    }

    /// Deletes an address, whoever added it.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn delete_address(&self, who: Who, ip: IpAddr) -> anyhow::Result<()> {
        self.enter(who, || Netlink::open()?.delete_address(INTERFACE, ip, full_prefix(ip)))?
    }

    /// Returns all addresses of a place, including those of `lo` and the link-local ones of IPv6.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn addresses(&self, who: Who) -> anyhow::Result<Vec<IpAddr>> {
        self.enter(who, || Netlink::open()?.addresses())?
    }

    /// Makes a place forget the hardware address of `ip`. Returns `false` if it knew none.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn forget_neighbour(&self, who: Who, ip: IpAddr) -> anyhow::Result<bool> {
        self.enter(who, || Netlink::open()?.forget_neighbour(INTERFACE, ip))?
    }

    /// Returns whether the interface of a host or of the client has a carrier.
    ///
    /// # Errors
    /// When there is no such host.
    pub fn carrier(&self, who: Who) -> anyhow::Result<bool> {
        self.enter(who, || Netlink::open()?.carrier(INTERFACE))?
    }

    /// Returns the traffic of a place's interface so far; for the bridge, the traffic that it
    /// forwarded on all ports.
    ///
    /// # Errors
    /// When there is no such host.
    pub fn traffic(&self, who: Who) -> anyhow::Result<Traffic> {
        let path = "/proc/thread-self/net/dev";
        let text = self.enter(who, || fs::read_to_string(path))?.with_context(|| format!("read {path}"))?;
        let mut sum = Traffic::default();
        for line in text.lines() {
            let Some((name, numbers)) = line.split_once(':') else { continue };
            let name = name.trim();
            let counts = if who == Who::Bridge { name.starts_with('p') } else { name == INTERFACE };
            let numbers: Vec<u64> = numbers.split_whitespace().filter_map(|n| n.parse().ok()).collect();
            let (true, [bytes_in, packets_in, _, _, _, _, _, _, bytes_out, packets_out, ..]) =
                (counts, &numbers[..])
            else {
                continue;
            };
            sum.bytes_in += bytes_in;
            sum.packets_in += packets_in;
            sum.bytes_out += bytes_out;
            sum.packets_out += packets_out;
        }
        Ok(sum)
    }
}

/// Waits until this namespace receives neighbour solicitations for `ip`. The kernel acknowledges
/// the address first, and joins the multicast group for solicitations a little later. IPv4 does not
/// have this delay.
fn wait_solicitable(ip: IpAddr) -> anyhow::Result<()> {
    let IpAddr::V6(ip) = ip else { return Ok(()) };
    let [.., a, b, c] = ip.octets();
    let group = format!("ff0200000000000000000001ff{a:02x}{b:02x}{c:02x}");
    let path = "/proc/thread-self/net/igmp6";
    let end = Instant::now() + Duration::from_secs(5);
    while !fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?.contains(&group) {
        ensure!(Instant::now() < end, "nobody listens to solicitations for {ip}");
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Checks whether a lab can be built here.
///
/// # Errors
/// The missing part, and how to get it.
pub fn available() -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("a lab needs root, for network namespaces".to_owned());
    }
    match Command::new("nft").arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) | Err(_) => Err("a lab needs nftables for its faults: apt-get install nftables".to_owned()),
    }
}
