//! The hosts that answer at an address, whatever their kernels list: a fence silences an address
//! that is still there.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context;

use super::timeline::{Change, HoldersReport};
use crate::lab::{Lab, Who};

/// How often a host is asked, and how long to wait for the answer, which never leaves the host.
const EACH: Duration = Duration::from_millis(4);

/// Each host sends datagrams to itself at the addresses all the time. So it answers even if no
/// other host can reach it.
pub struct Answers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<Change>>>,
    started: Instant,
}

impl Answers {
    /// Starts to send, and waits until each host was asked once.
    ///
    /// # Errors
    /// When a socket cannot be opened.
    pub fn start(lab: &Lab, addresses: &[IpAddr]) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut answers = Self { stop: Arc::clone(&stop), threads: Vec::new(), started: Instant::now() };
        let (asked, first) = channel::<()>();
        for host in 0..lab.hosts() {
            for &ip in addresses {
                // Both sockets are on the host, and the packets between them pass its firewall.
                let open = || -> std::io::Result<(UdpSocket, UdpSocket)> {
                    Ok((UdpSocket::bind("0.0.0.0:0")?, UdpSocket::bind("0.0.0.0:0")?))
                };
                let sockets = lab.enter(Who::Host(host), open)?.context("cannot ask a host")?;
                let (stop, asked) = (Arc::clone(&stop), asked.clone());
                answers
                    .threads
                    .push(super::start_thread("answers", move || watch(host, ip, &sockets, asked, &stop))?);
            }
        }
        drop(asked);
        // This returns when each thread has dropped its sender.
        let _ = first.recv();
        Ok(answers)
    }

    /// Stops, and reports which host answered when.
    ///
    /// # Errors
    /// When a thread died.
    pub fn stop(mut self) -> anyhow::Result<HoldersReport> {
        self.stop.store(true, Ordering::Relaxed);
        let mut changes = Vec::new();
        for thread in self.threads.drain(..) {
            changes.extend(thread.join().ok().context("a thread that asks died")?);
        }
        changes.sort_by_key(|change| change.at);
        Ok(HoldersReport { started: self.started, ended: Instant::now(), changes })
    }
}

impl Drop for Answers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Sends datagrams through the host. The last one that arrives says until when the host answered.
fn watch(
    host: usize,
    ip: IpAddr,
    (asks, answers): &(UdpSocket, UdpSocket),
    asked: Sender<()>,
    stop: &AtomicBool,
) -> Vec<Change> {
    let (mut changes, mut last) = (Vec::new(), None);
    let to = answers.local_addr().map(|at| SocketAddr::new(ip, at.port()));
    let (Ok(to), Ok(())) = (to, answers.set_read_timeout(Some(EACH))) else { return changes };
    let (mut number, mut asked) = (0u32, Some(asked));
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let at = Instant::now();
        let sent = asks.send_to(&number.to_be_bytes(), to).is_ok();
        let mut buffer = [0; 4];
        let mut arrived = false;
        while sent && !arrived && answers.recv(&mut buffer).is_ok() {
            arrived = buffer == number.to_be_bytes();
        }
        match (arrived, last) {
            (true, None) => changes.push(Change { at, host, ip, present: true }),
            (false, Some(last)) => changes.push(Change { at: last, host, ip, present: false }),
            _ => {}
        }
        last = arrived.then_some(at);
        drop(asked.take());
        std::thread::sleep(EACH.saturating_sub(at.elapsed()));
    }
    changes
}
