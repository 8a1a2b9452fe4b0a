//! Frames over TCP: one request and one response per connection, for messages that are too long for
//! a datagram. `serve` is the server side, and `ask` and `exchange` are the client side.
//!
//! A *frame* consists of its length (u32, big-endian) and its bytes, which are *sealed* (encrypted
//! and authenticated) like a datagram. A client is unknown until the node has checked the seal, so
//! a connection passes the cheapest checks first:
//!
//! 1. Its source address must not have too many connections open.
//! 2. The length and the header must arrive within a second, and pass the node's header filter.
//! 3. It waits for one of a few *slots*, which limit how many frames are in memory at a time.
//! 4. The rest of the frame is read and handed to the node, which may give a response.
//!
//! A server that joins comes from an unknown address, so non-members are served as well. But
//! members have connections and slots that are reserved for them, so no number of non-members can
//! make them wait.

mod limiter;

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
#[cfg(target_os = "linux")]
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use flip_core::internal::limits::{self, MAX_FRAME_LEN};
use flip_core::io::StreamFault;
use flip_core::wire::filter::HeaderFilter;
use flip_core::wire::seal::HEADER_LEN;
use socket2::Type;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

use self::limiter::{ConnectionLimiter, ConnectionPermit};

/// The filter that the header of a frame must pass. The node may replace it.
pub type FilterWatch = watch::Receiver<Arc<HeaderFilter>>;
/// The channel by which the streams hand their results to the loop.
pub type FrameSender = mpsc::Sender<StreamEvent>;

/// How long the length and the header of a request may take.
const HEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long one exchange may take, on either side.
pub const EXCHANGE_TIMEOUT: Duration = limits::STREAM_TIMEOUT;

/// The error of an exchange that timed out after the connection was established.
#[derive(Debug)]
pub(crate) struct StuckExchange;

impl StuckExchange {
    /// Returns whether this is the cause of an error of [`exchange`].
    pub(crate) fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

impl fmt::Display for StuckExchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "connected, but the response stalled; if large packets are dropped, lower the interface MTU to \
             the path MTU",
        )
    }
}

impl std::error::Error for StuckExchange {}

/// A result that the streams hand to the loop.
#[derive(Debug)]
pub enum StreamEvent {
    /// A peer's request: `Input::StreamRequest`.
    Request {
        /// The frame.
        data: Vec<u8>,
        /// Takes the answer if the core gives one. If it is dropped, the connection is closed
        /// without an answer.
        reply: oneshot::Sender<Vec<u8>>,
    },
    /// The answer to [`ask`]: `Input::StreamReply`.
    Reply(Vec<u8>),
    /// No answer came: `Input::StreamFailed`.
    Failed {
        /// The address to which the request was sent.
        to: SocketAddr,
        /// How far the exchange got.
        fault: StreamFault,
    },
}

/// Listens with `IP_FREEBIND`, at an address that this host may only get later.
///
/// # Errors
/// When the port is in use.
pub fn listen_freebind(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = super::open_socket(addr, Type::STREAM, true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&addr.into())?;
    socket.listen(libc::SOMAXCONN)?;
    TcpListener::from_std(socket.into())
}

/// Serves peers until it is dropped; exchanges in progress are then completed. `filter` follows the
/// filter of the node, which may be replaced.
pub async fn serve(listener: TcpListener, filter: FilterWatch, frames: FrameSender) {
    serve_shared(Arc::new(listener), filter, frames).await;
}

/// Like [`serve`], with a listener that may be used again afterwards.
pub(crate) async fn serve_shared(listener: Arc<TcpListener>, filter: FilterWatch, frames: FrameSender) {
    let limiter = Arc::new(ConnectionLimiter::default());
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(connection) => connection,
            // Most likely out of file descriptors: other connections have to end first.
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
        };

        let servers_at_source = filter.borrow().servers_at(from.ip());
        let Some(permit) = limiter.admit(from.ip(), servers_at_source) else {
            tracing::debug!(%from, "closed a connection: too many connections from the same address");
            continue;
        };

        let filter = filter.clone();
        let frames = frames.clone();
        tokio::spawn(async move {
            // The peer retries after a failure.
            if let Err(error) = serve_connection(stream, &permit, &filter, frames).await {
                tracing::debug!(%from, %error, "closed a connection");
            }
        });
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    permit: &ConnectionPermit,
    filter: &FilterWatch,
    frames: FrameSender,
) -> io::Result<()> {
    let mut prefix = [0; size_of::<u32>() + HEADER_LEN];
    timeout(HEADER_TIMEOUT, stream.read_exact(&mut prefix)).await??;
    let (len_bytes, rest) = prefix.split_first_chunk().expect("the length comes first");
    let len = u32::from_be_bytes(*len_bytes) as usize;
    let header = rest.first_chunk().expect("the header follows");

    let admitted = filter.borrow().frame(header, len);
    admitted.map_err(|why| io::Error::other(format!("rejected a frame of {len} bytes: {why:?}")))?;

    let exchange = async {
        let _slot = permit.acquire_slot().await;
        let data = read_frame_rest(&mut stream, header.to_vec(), len).await?;

        let (reply, answer) = oneshot::channel();
        if frames.send(StreamEvent::Request { data, reply }).await.is_err() {
            return Ok(());
        }

        match answer.await {
            Ok(data) => write_frame(&mut stream, &data).await,
            // Refused: the connection is closed without an answer.
            Err(_) => Ok(()),
        }
    };
    timeout(EXCHANGE_TIMEOUT, exchange).await?
}

/// Sends one frame to a peer, and passes its response or the failure to the loop. `from` is the
/// address of this server in the config, by which the peer recognises a member.
pub async fn ask(from: IpAddr, to: SocketAddr, data: Vec<u8>, frames: FrameSender) {
    let frame = match connect_and_exchange(Some(from), to, &data).await {
        Ok(data) => StreamEvent::Reply(data),
        Err(FailedExchange { error, connected_at }) => {
            tracing::debug!(%to, %error, "no response to a TCP request");
            let fault = match connected_at {
                None => StreamFault::Unreachable(error.to_string()),
                // A peer that refuses to answer closes the connection at once. A peer that closes
                // it only after about `HEADER_TIMEOUT` did not receive the request. The factor
                // leaves a margin, because the two sides start their clocks at different moments.
                Some(since) if since.elapsed() < HEADER_TIMEOUT * 9 / 10 => StreamFault::Closed,
                Some(_) => StreamFault::Stuck,
            };
            StreamEvent::Failed { to, fault }
        }
    };
    // The loop only ends with the daemon.
    let _ = frames.send(frame).await;
}

/// Sends one frame, from the given address or one that the kernel chooses, and returns the answer.
///
/// # Errors
/// When there is no answer within [`EXCHANGE_TIMEOUT`], with a hint about the MTU if the connection
/// was established. A peer that refuses the frame closes the connection:
/// [`io::ErrorKind::UnexpectedEof`]. [`io::ErrorKind::ConnectionRefused`] means that the peer's
/// host has reset the connection, and not that a firewall has answered by ICMP.
pub async fn exchange(from: Option<IpAddr>, to: SocketAddr, data: &[u8]) -> io::Result<Vec<u8>> {
    connect_and_exchange(from, to, data).await.map_err(|FailedExchange { error, connected_at }| {
        let is_stuck = error.kind() == io::ErrorKind::TimedOut && connected_at.is_some();
        if is_stuck { io::Error::new(io::ErrorKind::TimedOut, StuckExchange) } else { error }
    })
}

struct FailedExchange {
    error: io::Error,
    /// When the peer accepted the connection, if it did.
    connected_at: Option<Instant>,
}

/// Sends one frame and returns the answer.
async fn connect_and_exchange(
    from: Option<IpAddr>,
    to: SocketAddr,
    data: &[u8],
) -> Result<Vec<u8>, FailedExchange> {
    let mut connected_at = None;
    let exchange = async {
        let mut stream = connect(from, to).await?;
        connected_at = Some(Instant::now());
        round_trip(&mut stream, data).await
    };

    let answer =
        timeout(EXCHANGE_TIMEOUT, exchange).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    answer.map_err(|error| FailedExchange { error, connected_at })
}

async fn connect(from: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(from) = from {
        socket.bind((from, 0).into())?;
    }

    #[cfg(target_os = "linux")]
    let watched = super::error_queue::watch_connection(socket.as_fd(), to.is_ipv6())?;
    let connected = socket.connect(to).await;
    #[cfg(target_os = "linux")]
    let connected = watched.explain(connected);
    connected
}

/// Sends one frame on a connection and reads one.
async fn round_trip(stream: &mut TcpStream, data: &[u8]) -> io::Result<Vec<u8>> {
    let answer = async {
        write_frame(stream, data).await?;
        let len = stream.read_u32().await? as usize;
        if len > MAX_FRAME_LEN {
            return Err(io::Error::other(format!(
                "frame too large: {len} bytes, the limit is {MAX_FRAME_LEN}"
            )));
        }
        read_frame_rest(stream, Vec::new(), len).await
    };

    answer.await.map_err(|error| match error.kind() {
        // The peer closed the connection before it had read everything.
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => io::ErrorKind::UnexpectedEof.into(),
        _ => error,
    })
}

async fn write_frame(stream: &mut TcpStream, data: &[u8]) -> io::Result<()> {
    let len = u32::try_from(data.len()).map_err(io::Error::other)?;
    stream.write_all(&len.to_be_bytes()).await?;
    stream.write_all(data).await
}

/// Reads the rest of a frame of `len` bytes that begins with `data`.
async fn read_frame_rest(stream: &mut TcpStream, mut data: Vec<u8>, len: usize) -> io::Result<Vec<u8>> {
    // The buffer grows with the data that arrives: a claimed length costs the receiver nothing.
    stream.take((len - data.len()) as u64).read_to_end(&mut data).await?;
    if data.len() < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(data)
}

#[cfg(test)]
mod tests;
