//! Makes what a host sends arrive late, as behind a full queue. Not every kernel has `netem`.
//!
//! The bridge drops the frames of that host to the other hosts. A thread reads them at the host's
//! interface, and later sends them from the client's.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::net::{RecvFlags, recv};

use super::build::mac;
use super::{Lab, Who, tap};

const SOURCE_MAC: std::ops::Range<usize> = 6..12;
/// Where an IPv4 frame without options has its protocol, and the checksum of a datagram.
const IP_PROTOCOL: usize = 23;
const UDP_CHECKSUM: std::ops::Range<usize> = 40..42;

/// Delays the datagrams of a host for as long as it lives. TCP does not pass.
pub struct DelayLine {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Lab {
    /// Delays what a host sends to the others. To end that, drop the result and call [`Lab::heal`].
    ///
    /// # Errors
    /// When the kernel or nftables refuses.
    pub fn delay(&self, host: usize, delay: Duration) -> anyhow::Result<DelayLine> {
        let (input, output) =
            (self.enter(Who::Host(host), tap::open)??, self.enter(Who::Client, tap::open)??);
        input.set_read_timeout(Some(Duration::from_millis(1)))?;

        let stop = Arc::new(AtomicBool::new(false));
        let end = Arc::clone(&stop);
        let thread = thread::Builder::new().name("lab-delay".to_owned()).spawn(move || {
            let (mut queue, mut buffer) = (VecDeque::new(), [0; 1514]);
            while !end.load(Ordering::Relaxed) {
                if let Ok((length, _)) = recv(&input, &mut buffer[..], RecvFlags::empty())
                    && buffer[SOURCE_MAC] == mac(Who::Host(host))
                {
                    queue.push_back((Instant::now() + delay, as_sent_by_client(&buffer[..length])));
                }
                let due = queue.partition_point(|(due, _)| *due <= Instant::now());
                for (_, frame) in queue.drain(..due) {
                    // A frame that cannot be sent is lost, as on a real link.
                    let _ = output.send(&frame);
                }
            }
        })?;

        let line = DelayLine { stop, thread: Some(thread) };
        for other in (0..self.hosts()).filter(|other| *other != host) {
            self.cut_one_way(Who::Host(host), Who::Host(other))?;
        }
        Ok(line)
    }
}

fn as_sent_by_client(frame: &[u8]) -> Vec<u8> {
    let mut frame = frame.to_vec();
    // Otherwise the bridge would look for the host at the client's port.
    frame[SOURCE_MAC].copy_from_slice(&mac(Who::Client));

    // The kernel has left the checksum to the interface. For UDP over IPv4, zero means none.
    let is_ipv4 = frame[12..14] == [8, 0];
    if is_ipv4 && i32::from(frame[IP_PROTOCOL]) == libc::IPPROTO_UDP {
        frame[UDP_CHECKSUM].fill(0);
    }
    frame
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
