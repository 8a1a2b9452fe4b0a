//! Measures the way of an address from a verdict to its first answer, step by step.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use flip_systems::internal::clock::raise_priority;

use crate::cluster::{ClusterSpec, name};
use crate::lab::{Lab, Who};
use crate::probe::Holders;
use crate::vip_bench::{address, cluster};

/// If an address does not answer within this time, it never will.
const NEVER: Duration = Duration::from_secs(30);
/// The port on which the hosts answer.
const PORT: u16 = 7778;

/// The steps of one address after its holder was declared down. Each time counts from the verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Steps {
    /// The address is in the kernel of another host.
    pub there: Duration,
    /// The first announcement is on the client's wire.
    pub announced: Duration,
    /// The client gets an answer.
    pub answered: Duration,
}

/// Cuts off a host with `count` addresses. Returns the steps of each address, in the order of their
/// answers.
///
/// # Errors
/// When a lab cannot be built, or an address does not answer.
pub fn takeover(count: usize, profile: &str, flip: &Path) -> anyhow::Result<Vec<Steps>> {
    let cluster = cluster(ClusterSpec::new(3, 0, profile), count, flip)?;
    let clients = Clients::start(cluster.lab(), count)?;
    let wait = |host: fn(usize) -> bool| -> anyhow::Result<Vec<SystemTime>> {
        let end = Instant::now() + NEVER;
        loop {
            let first = clients.first(host);
            if first.len() == count {
                return Ok(first);
            }
            ensure!(Instant::now() < end, "{} of {count} addresses answer after {NEVER:?}", first.len());
            thread::sleep(Duration::from_millis(5));
        }
    };
    wait(|host| host == 0)?;
    // By then the announcements of the start are over.
    thread::sleep(Duration::from_secs(6));
    let (holders, tap) = (Holders::start(cluster.lab())?, cluster.lab().tap(Who::Client)?);
    let (cut, since) = (SystemTime::now(), Instant::now());
    clients.forget();
    cluster.lab().cut(0)?;
    let answered = wait(|host| host != 0)?;
    // An address may answer before its announcement, if the client asked for it.
    let is_complete = |frames: &[(Instant, Vec<u8>)]| {
        let all: BTreeSet<_> = frames.iter().filter_map(|(_, frame)| announced(frame)).collect();
        (0..count).all(|k| all.contains(&address(k)))
    };
    let frames = tap.take_until(NEVER, is_complete)?;
    let holders = holders.stop()?;
    // A thread of its own writes the log, so the line may come late.
    let end = Instant::now() + NEVER;
    let verdict = loop {
        let verdicts = [1, 2].into_iter().filter_map(|n| verdict(&cluster.log(n), &name(0), cut));
        match verdicts.min() {
            Some(verdict) => break verdict,
            None => ensure!(Instant::now() < end, "no verdict in the logs"),
        }
        thread::sleep(Duration::from_millis(5));
    };
    // A step may come before the log line of the verdict; it counts as zero then.
    let verdict = since + verdict.duration_since(cut).unwrap_or_default();
    let after = |at: Instant| at.saturating_duration_since(verdict);
    let mut steps = Vec::new();
    for (k, answered) in answered.into_iter().enumerate() {
        let ip = IpAddr::from(address(k));
        let there = holders
            .timeline(ip)
            .into_iter()
            .find(|(at, hosts)| *at > since && hosts.iter().any(|host| *host != 0));
        let announced = frames.iter().find(|(_, frame)| announced(frame) == Some(address(k)));
        steps.push(Steps {
            there: after(there.context("nobody has it")?.0),
            announced: after(announced.context("nobody announces it")?.0),
            answered: after(since + answered.duration_since(cut).unwrap_or_default()),
        });
    }
    steps.sort_by_key(|steps| steps.answered);
    Ok(steps)
}

/// Returns the address that the sender of an ARP frame announces.
fn announced(frame: &[u8]) -> Option<Ipv4Addr> {
    let ip: &[u8; 4] = frame.get(28..)?.first_chunk()?;
    (frame.get(12..14)? == [8, 6]).then(|| Ipv4Addr::from(*ip))
}

/// Returns the time of the first line after `after` that declares a member down.
fn verdict(log: &str, member: &str, after: SystemTime) -> Option<SystemTime> {
    let day = Duration::from_secs(24 * 3600);
    let since = after.duration_since(UNIX_EPOCH).ok()?;
    let midnight = since - Duration::from_nanos((since.as_nanos() % day.as_nanos()) as u64);
    let of = |line: &str| {
        // 2026-01-31T12:34:56.789012Z
        let time = line.split_once('T')?.1.split_once('Z')?.0;
        let mut parts = time.split(':').map(str::parse::<f64>);
        let (hours, minutes, seconds) = (parts.next()?.ok()?, parts.next()?.ok()?, parts.next()?.ok()?);
        let at = midnight + Duration::from_secs_f64((hours * 60.0 + minutes) * 60.0 + seconds);
        // Midnight may have passed since then.
        Some(UNIX_EPOCH + if at < since { at + day } else { at })
            .filter(|_| at >= since || at + day / 2 < since)
    };
    let down = |line: &&str| line.contains(&format!("WARN {member} is down"));
    log.lines().filter(down).find_map(of)
}

/// Sends datagrams to many addresses in turn, and records which host answers first, and when.
struct Clients {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    answers: Answers,
}

/// The time of the first answer of each host at each address.
type Answers = Arc<Mutex<BTreeMap<(usize, usize), SystemTime>>>;

impl Clients {
    fn start(lab: &Lab, count: usize) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut clients = Self { stop: Arc::clone(&stop), threads: Vec::new(), answers: Answers::default() };
        for host in 0..lab.hosts() {
            let socket = lab.enter(Who::Host(host), || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)))??;
            socket.set_read_timeout(Some(Duration::from_millis(50)))?;
            let stop = Arc::clone(&stop);
            clients.threads.push(thread::spawn(move || answer(&socket, host, &stop)));
        }
        let socket = lab.enter(Who::Client, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        socket.set_nonblocking(true)?;
        let answers = Arc::clone(&clients.answers);
        // Every address gets datagrams often, but all of them together do not get so many that this
        // load is measured.
        let each = Duration::from_millis(1).max(Duration::from_micros(200) * u32::try_from(count)?);
        clients.threads.push(thread::spawn(move || ask(&socket, count, each, &answers, &stop)));
        Ok(clients)
    }

    /// Forgets all answers, so that the next ones count as the first.
    fn forget(&self) {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Returns when each address was first answered by a host that `host` accepts. Addresses
    /// without such an answer are missing.
    fn first(&self, host: fn(usize) -> bool) -> Vec<SystemTime> {
        let answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        let mut first: BTreeMap<usize, SystemTime> = BTreeMap::new();
        for ((_, address), at) in answers.iter().filter(|((by, _), _)| host(*by)) {
            let known = first.entry(*address).or_insert(*at);
            *known = (*known).min(*at);
        }
        first.into_values().collect()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn answer(socket: &UdpSocket, host: usize, stop: &AtomicBool) {
    raise_priority();
    let mut buffer = [0; 4];
    buffer[2..].copy_from_slice(&u16::try_from(host).unwrap_or(u16::MAX).to_be_bytes());
    while !stop.load(Ordering::Relaxed) {
        if let Ok((2, from)) = socket.recv_from(&mut buffer[..2]) {
            let _ = socket.send_to(&buffer, from);
        }
    }
}

fn ask(socket: &UdpSocket, count: usize, each: Duration, answers: &Answers, stop: &AtomicBool) {
    raise_priority();
    let targets: Vec<_> = (0..count).map(|k| SocketAddr::from((address(k), PORT))).collect();
    let mut next = Instant::now();
    let mut buffer = [0; 8];
    while !stop.load(Ordering::Relaxed) {
        for (k, target) in (0u16..).zip(&targets) {
            // A datagram that cannot be sent counts as unanswered.
            let _ = socket.send_to(&k.to_be_bytes(), target);
        }
        next = (next + each).max(Instant::now());
        loop {
            match socket.recv_from(&mut buffer) {
                Ok((4, _)) => {
                    let number = |at: usize| usize::from(u16::from_be_bytes([buffer[at], buffer[at + 1]]));
                    let mut answers = answers.lock().unwrap_or_else(PoisonError::into_inner);
                    answers.entry((number(2), number(0))).or_insert_with(SystemTime::now);
                }
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let left = next.saturating_duration_since(Instant::now());
                    if left.is_zero() {
                        break;
                    }
                    thread::sleep(left.min(Duration::from_micros(200)));
                }
                Err(_) => break,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_moment_of_a_verdict_is_read_from_a_log() {
        let log = "2026-03-04T00:00:01.500000Z  INFO h0 is up\n\
                   2026-03-04T00:00:02.250000Z  WARN h1 is down\n\
                   2026-03-04T00:00:03.250000Z  WARN h0 is down: it does not answer h1 and h2\n";
        // 2026-03-04T00:00:00Z
        let midnight = UNIX_EPOCH + Duration::from_secs(1_772_582_400);
        let after = midnight + Duration::from_secs(1);
        assert_eq!(verdict(log, "h0", after), Some(midnight + Duration::from_millis(3250)));
        assert_eq!(verdict(log, "h2", after), None);
        // Midnight passed in between.
        let after = midnight - Duration::from_secs(5);
        assert_eq!(verdict(log, "h0", after), Some(midnight + Duration::from_millis(3250)));
        // The line is older than the given time.
        assert_eq!(verdict(log, "h0", midnight + Duration::from_secs(9)), None);
    }
}
