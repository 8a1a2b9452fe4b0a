//! Records all frames that pass an interface of a lab, like tcpdump.

use std::io::ErrorKind;
use std::mem::zeroed;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{RecvFlags, recv};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use super::netlink::Netlink;
use super::{INTERFACE, Lab, Who};

/// How often the tap checks whether it has to stop.
const PATIENCE: Duration = Duration::from_millis(20);
/// The number of bytes that are kept of each frame. No longer frame is of interest.
const LONGEST: usize = 256;

const KERNEL_BUFFER: usize = 4 * 1024 * 1024;

type Frames = Arc<Mutex<Vec<(Instant, Vec<u8>)>>>;

/// A packet socket at the interface of a place, and the thread that reads it.
pub struct Tap {
    frames: Frames,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Lab {
    /// Records all frames that a place receives or sends from now on.
    ///
    /// # Errors
    /// When the kernel refuses the socket.
    pub fn tap(&self, who: Who) -> anyhow::Result<Tap> {
        let socket = self.enter(who, open)?.context("cannot listen to frames")?;
        let (frames, stop) = (Frames::default(), Arc::new(AtomicBool::new(false)));
        let (kept, end) = (Arc::clone(&frames), Arc::clone(&stop));
        let thread = thread::Builder::new().name("lab-tap".to_owned()).spawn(move || {
            let mut buffer = [0; LONGEST];
            while !end.load(Ordering::Relaxed) {
                if let Ok((length, _)) = recv(&socket, &mut buffer[..], RecvFlags::empty()) {
                    let frame = (Instant::now(), buffer[..length].to_vec());
                    kept.lock().unwrap_or_else(PoisonError::into_inner).push(frame);
                }
            }
        })?;
        Ok(Tap { frames, stop, thread: Some(thread) })
    }
}

impl Tap {
    /// Takes the frames since the last call, in the order of their arrival.
    #[must_use]
    pub fn take(&self) -> Vec<(Instant, Vec<u8>)> {
        std::mem::take(&mut *self.frames.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes frames until `enough` accepts all that were taken.
    ///
    /// # Errors
    /// After `limit`; says how many frames there were.
    pub fn take_until(
        &self,
        limit: Duration,
        enough: impl Fn(&[(Instant, Vec<u8>)]) -> bool,
    ) -> anyhow::Result<Vec<(Instant, Vec<u8>)>> {
        let end = Instant::now() + limit;
        let mut all = Vec::new();
        loop {
            all.extend(self.take());
            if enough(&all) {
                return Ok(all);
            }
            ensure!(Instant::now() < end, "not in {limit:?}; there were {} frames", all.len());
            thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

pub(super) fn open() -> anyhow::Result<Socket> {
    let index = i32::try_from(Netlink::open()?.index(INTERFACE)?)?;
    let protocol = u16::try_from(libc::ETH_P_ALL)?.to_be();
    // With protocol 0, the socket receives nothing before it is bound to one interface.
    let socket = Socket::new(Domain::PACKET, Type::RAW.cloexec(), Some(Protocol::from(0)))?;
    // SAFETY: `storage` is large enough and aligned for every socket address, all-zero bytes are a
    // valid `sockaddr_ll`, and the length is that of the written address.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let ll = &mut *storage.cast::<libc::sockaddr_ll>();
            *ll = zeroed();
            ll.sll_family = u16::try_from(libc::AF_PACKET).map_err(|_| ErrorKind::InvalidInput)?;
            ll.sll_protocol = protocol;
            ll.sll_ifindex = index;
            *length = libc::socklen_t::try_from(size_of::<libc::sockaddr_ll>())
                .map_err(|_| ErrorKind::InvalidInput)?;
            Ok(())
        })
    }?;
    socket.bind(&address)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    // Many addresses are announced at the same time.
    set_socket_recv_buffer_size_force(&socket, KERNEL_BUFFER)?;
    Ok(socket)
}
