//! Sends hundreds of thousands of forged datagrams to a real daemon on loopback, and watches its
//! cluster.
//!
//! There are four kinds in equal parts: noise; datagrams that have the cluster's tag and nothing
//! else that is correct, as an eavesdropper could send them; the same from an address that no
//! server has; and datagrams that are too short or too long.

use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use flip_core::config::{self, ConfigOverrides, ConfigSource};
use flip_core::event::ItemState;
use flip_core::status::{HolderStatus, ItemStatus, MemberState, Status};
use flip_core::wire::ring::KeyRing;
use flip_core::wire::seal::{PacketSealer, WIRE_VERSION};
use serde_json::{Map, json};

use crate::local::{Local, name};

/// How long the cluster may take to become healthy, before and after the flood.
const LIMIT: Duration = Duration::from_secs(20);
/// The daemon that is flooded. It holds the second item, under a lease that it has to renew during
/// the flood.
const VICTIM: usize = 1;
/// The number of datagrams in one system call: as many as the kernel accepts (UDP_MAX_SEGMENTS).
const BATCH: usize = 64;

/// The options of the flood.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// How long to send.
    pub span: Duration,
    /// The maximum number of datagrams per second, over all senders.
    pub rate: u32,
    /// The number of threads that send.
    pub senders: u32,
}

/// The results of the flood.
#[derive(Clone, Debug)]
pub struct Report {
    /// The number of datagrams that the kernel accepted.
    pub sent: u64,
    /// The number of datagrams that the daemon read and refused. The kernel dropped the others
    /// because its buffer was full.
    pub refused: u64,
    /// How long the flood lasted.
    pub took: Duration,
    /// The resident memory of the daemon before and after the flood, and its maximum in between, in
    /// bytes.
    pub memory: [u64; 3],
    /// Members that were declared down, items that moved and leases that were lost, as any of the
    /// daemons reported it.
    pub harm: Vec<String>,
}

impl Report {
    /// Returns the maximum growth of the daemon's memory, in bytes.
    #[must_use]
    pub fn growth(&self) -> u64 {
        self.memory[2].saturating_sub(self.memory[0])
    }

    /// Returns the datagrams per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        self.sent as f64 / self.took.as_secs_f64()
    }
}

/// Starts three daemons, floods one of them, and reports the effects.
///
/// # Errors
/// When the cluster does not become healthy, before or after the flood.
pub fn run(binary: &Path, options: Options) -> anyhow::Result<Report> {
    let items = json!(["one", { "name": "two", "isolated": "drop" }]);
    let system = json!({ "alive": "memory_up", "down": "memory_down", "data": items });
    let cluster = json!({ "system": { "items": system } });
    let mut local = Local::prepare(binary, 3, 1, &[], Map::from_iter([("cluster".to_owned(), cluster)]))?;
    for n in 0..3 {
        local.start(n)?;
    }
    let watches = (0..3).map(|n| local.watch(n)).collect::<Result<Vec<_>, _>>()?;
    let mut calm = None;
    for watch in &watches {
        calm = Some(watch.until(LIMIT, Status::healthy)?);
    }
    let calm = calm.context("three daemons")?;
    let refused_before = refused(&local)?;
    let packets = packets(&local)?;
    let to: SocketAddr = calm.members[VICTIM].address.parse().context("an address")?;
    let pid = local.pid(VICTIM)?;
    let memory_before = resident(pid)?;

    let stop = Arc::new(AtomicBool::new(false));
    let start = Instant::now();
    let (sent, most, mut harm) = std::thread::scope(|scope| {
        let senders: Vec<_> = (0..options.senders)
            .map(|n| {
                let (stop, packets) = (Arc::clone(&stop), &packets);
                scope.spawn(move || send(n, to, packets, options.rate / options.senders, &stop))
            })
            .collect();
        let watchers: Vec<_> = watches
            .into_iter()
            .enumerate()
            .map(|(n, watch)| {
                let calm = &calm;
                scope.spawn(move || {
                    let seen = watch.until(options.span, |status| harm(status, calm).is_some()).ok()?;
                    harm(&seen, calm).map(|what| format!("{} says: {what}", name(n)))
                })
            })
            .collect();
        let mut most = memory_before;
        while start.elapsed() < options.span {
            most = most.max(resident(pid).unwrap_or(0));
            std::thread::sleep(Duration::from_millis(20));
        }
        stop.store(true, Ordering::Relaxed);
        let sent: u64 = senders.into_iter().map(|sender| sender.join().unwrap_or(0)).sum();
        let harm: Vec<_> = watchers.into_iter().filter_map(|watch| watch.join().ok().flatten()).collect();
        (sent, most, harm)
    });
    let took = start.elapsed();
    // The daemon answers, and every item is in its old place.
    let after = local.watch(VICTIM)?.until(LIMIT, Status::healthy)?;
    harm.extend(lost_lease(&after, took));
    let memory_after = resident(pid)?;
    Ok(Report {
        sent,
        refused: refused(&local)? - refused_before,
        took,
        memory: [memory_before, memory_after, most.max(memory_after)],
        harm,
    })
}

/// Describes a harm that the flood has done, if there is any.
fn harm(status: &Status, calm: &Status) -> Option<String> {
    let fallen =
        status.members.iter().find(|member| member.state != MemberState::Up && !suspected(member.state));
    if let Some(member) = fallen {
        return Some(format!("{} is {:?}", member.id, member.state));
    }
    let holders = |status: &Status| -> Vec<Vec<(String, ItemState)>> {
        let of = |item: &ItemStatus| item.holders.iter().map(|h| (h.server.clone(), h.state)).collect();
        status.items.iter().map(of).collect()
    };
    (holders(status) != holders(calm)).then(|| format!("items are on {:?}", holders(status)))
}

/// Describes the loss of the victim's lease, unless it has held the item all the time. The statuses
/// during the flood may have missed a short loss.
fn lost_lease(after: &Status, flood: Duration) -> Option<String> {
    let victim = name(VICTIM);
    let kept = |item: &ItemStatus| {
        let holds = |holder: &HolderStatus| {
            holder.server == victim
                && holder.state == ItemState::Active
                && Duration::from_millis(holder.since_ms) >= flood
        };
        item.isolated == "drop" && item.lease_ms.is_some() && item.holders.iter().any(holds)
    };
    let lost = !after.items.iter().any(kept);
    lost.then(|| format!("{victim} has not held its leased item all the time: {:?}", after.items))
}

const fn suspected(state: MemberState) -> bool {
    matches!(state, MemberState::Suspect)
}

fn refused(local: &Local) -> anyhow::Result<u64> {
    let status = local.watch(VICTIM)?.until(LIMIT, |_| true)?;
    Ok(status.refused.values().sum())
}

/// Returns eight forged datagrams of different kinds, as templates. The senders vary the bytes
/// after the start.
fn packets(local: &Local) -> anyhow::Result<Vec<Vec<u8>>> {
    let text = std::fs::read_to_string(local.config())?;
    let overrides = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
    let Ok(loaded) = config::load(&ConfigSource { file: "cluster.json", text: &text }, &overrides) else {
        bail!("the config of the cluster is refused");
    };
    let config = Arc::new(loaded.config);
    let mut seals = PacketSealer::new(Arc::clone(&config), KeyRing::new(config.key.clone()), 0xF100D);
    let key = seals.ring().active();
    let real = seals.seal(config.servers[VICTIM].addr, WIRE_VERSION, key, &[0; 60], 1);
    let mut noise = real.clone();
    noise[4] ^= 0xFF;
    let mut stranger = real.clone();
    stranger[2] ^= 0x55;
    Ok(vec![noise, real, stranger, real_of(&config, 1_100), vec![0xF1; 20], vec![0xF1; 1_400]])
}

fn real_of(config: &Arc<config::Config>, len: usize) -> Vec<u8> {
    let mut seals = PacketSealer::new(Arc::clone(config), KeyRing::new(config.key.clone()), 0xF100D);
    let key = seals.ring().active();
    seals.seal(config.servers[VICTIM].addr, WIRE_VERSION, key, &vec![0; len], 1)
}

/// Datagrams of one kind from one address, many of them in one system call.
struct Burst {
    socket: UdpSocket,
    len: usize,
    data: Vec<u8>,
}

impl Burst {
    fn new(from: &str, packet: &[u8]) -> Option<Self> {
        let socket = UdpSocket::bind(from).ok()?;
        let segment = libc::c_int::try_from(packet.len()).ok()?;
        // SAFETY: the option takes an int, and this one lives until the call returns.
        let set = unsafe {
            libc::setsockopt(
                socket.as_raw_fd(),
                libc::SOL_UDP,
                libc::UDP_SEGMENT,
                (&raw const segment).cast(),
                size_of::<libc::c_int>() as libc::socklen_t,
            )
        };
        // Without segmentation (Linux before 4.18), each datagram needs a call of its own.
        let count = if set == 0 { BATCH.min(60_000 / packet.len()) } else { 1 };
        Some(Self { socket, len: packet.len(), data: packet.repeat(count) })
    }

    /// Sends the datagrams, each with another session, and returns their number.
    fn send(&mut self, to: SocketAddr, variant: &mut u64) -> u64 {
        for packet in self.data.chunks_mut(self.len) {
            *variant += 1;
            if let Some(session) = packet.get_mut(8..16) {
                session.copy_from_slice(&variant.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes());
            }
        }
        let count = (self.data.len() / self.len) as u64;
        if self.socket.send_to(&self.data, to).is_ok() { count } else { 0 }
    }
}

/// Sends until `stop` is set, and returns the number of datagrams.
fn send(n: u32, to: SocketAddr, packets: &[Vec<u8>], rate: u32, stop: &AtomicBool) -> u64 {
    // One address of the loopback that no server has, and one that all servers have.
    let froms = [format!("127.0.9.{}:0", n + 1), "127.0.0.1:0".to_owned()];
    let mut bursts: Vec<_> =
        froms.iter().flat_map(|from| packets.iter().filter_map(|packet| Burst::new(from, packet))).collect();
    let (mut sent, mut variant) = (0u64, u64::from(n) << 56);
    let start = Instant::now();
    while !stop.load(Ordering::Relaxed) && !bursts.is_empty() {
        for burst in &mut bursts {
            sent += burst.send(to, &mut variant);
            let due = Duration::from_secs_f64(sent as f64 / f64::from(rate.max(1)));
            if let Some(early) = due.checked_sub(start.elapsed()) {
                std::thread::sleep(early);
            }
        }
    }
    sent
}

/// Returns the resident memory of a process, in bytes.
fn resident(pid: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().context("a number of kB")?;
    Ok(kib * 1024)
}

/// Runs the flood and prints the figures.
///
/// # Errors
/// Errors of [`run`], and when harm was done.
pub fn bench(binary: &Path, options: Options) -> anyhow::Result<()> {
    let report = run(binary, options)?;
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    println!("| forged datagrams | per second | read by the daemon | memory before | at most | harm |");
    println!("| --- | --- | --- | --- | --- | --- |");
    println!(
        "| {} in {:.0} s | {:.0} | {:.0} % | {:.1} MiB | {:.1} MiB | {} |",
        report.sent,
        report.took.as_secs_f64(),
        report.rate(),
        100.0 * report.refused as f64 / report.sent.max(1) as f64,
        mib(report.memory[0]),
        mib(report.memory[2]),
        if report.harm.is_empty() { "none".to_owned() } else { report.harm.join("; ") },
    );
    if !report.harm.is_empty() || report.growth() >= 10 << 20 {
        bail!("the flood did harm");
    }
    Ok(())
}
