//! A separate network for each test, and the ip system in it.

use std::future::Future;
use std::io::Write as _;
use std::mem::zeroed;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use flip_core::config::{Config, Interface, IpItem, Item, Server, System};
use flip_core::event::Reason;
use flip_core::id::{ItemRef, ShortId};
use flip_core::{HookAction, HookCall, Lifetime};
use flip_systems::internal::Systems;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use serde_json::Value;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::timeout;

pub mod hosts;

pub const V4: &str = "10.9.0.5";
pub const V6: &str = "2001:db8:9::5";

/// Runs `test` on a thread in a separate network, with a cable between `v0` and `v1`.
pub fn in_namespace<F, T>(test: F)
where
    F: FnOnce() -> T + Send + 'static,
    T: Future<Output = ()>,
{
    unshared(|| {
        ip("link set lo up");
        cable();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { timeout(super::TIMEOUT, test()).await.expect("the test hangs") });
    });
}

/// Runs `test` on a thread in a separate, empty network.
pub fn unshared(test: impl FnOnce() + Send + 'static) {
    let thread = std::thread::spawn(move || {
        // SAFETY: unshare concerns the calling thread only, and takes no pointer.
        let result = unsafe { libc::unshare(libc::CLONE_NEWNET) };
        assert_eq!(result, 0, "unshare: {}", std::io::Error::last_os_error());
        test();
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Gives the calling thread, and the threads that it starts, this text as `/etc/hosts`. Call it
/// within [`unshared`].
pub fn set_hosts(text: &str) {
    // SAFETY: unshare concerns the calling thread only, and takes no pointer.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNS) };
    assert_eq!(result, 0, "unshare: {}", std::io::Error::last_os_error());

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let mount =
        |arguments: &[&str]| assert!(Command::new("mount").args(arguments).status().unwrap().success());
    mount(&["--make-rprivate", "/"]);
    mount(&["--bind", file.path().to_str().unwrap(), "/etc/hosts"]);
}

/// Makes an address drop the packets of new connections while the result lives: it is a listener
/// whose queue is full, and the connection that fills it.
pub fn silence(address: SocketAddr) -> (socket2::Socket, TcpStream) {
    use socket2::{Domain, Socket, Type};
    let listener = Socket::new(Domain::for_address(address), Type::STREAM, None).unwrap();
    listener.bind(&address.into()).unwrap();
    listener.listen(0).unwrap();
    (listener, TcpStream::connect(address).unwrap())
}

pub fn cable() {
    ip("link add v0 type veth peer name v1");
    ip("link set v0 up");
    ip("link set v1 up");
}

/// Runs iproute2, and returns its output.
pub fn ip(arguments: &str) -> String {
    let output = Command::new("ip").args(arguments.split(' ')).output().expect("iproute2 is installed");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ip {arguments}: {error}");
    String::from_utf8(output.stdout).unwrap()
}

pub fn ip_json(arguments: &str) -> Value {
    let output = Command::new("ip").arg("-j").args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "ip -j {arguments}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the entries of `ip address` for `address` on `interface`.
pub fn bound(interface: &str, address: &str) -> Vec<Value> {
    let all = ip_json(&format!("-d addr show dev {interface}"));
    let addresses = all[0]["addr_info"].as_array().unwrap();
    addresses.iter().filter(|a| a["local"] == address).cloned().collect()
}

/// Returns the number of messages that the kernel dropped for lack of room in a netlink socket of
/// this network.
pub fn dropped() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/net/netlink").unwrap();
    text.lines().skip(1).filter_map(|line| line.split_whitespace().nth(8)?.parse::<u64>().ok()).sum()
}

/// Sends more notices than the socket can hold, with `last` at the end.
pub fn overrun(last: &str) {
    // Nobody reads them meanwhile: this is the only thread, and it waits for iproute2.
    let mut batch = Command::new("ip").args(["-batch", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut lines = String::new();
    for n in 0..8_000 {
        lines += &format!("addr add 10.1.{}.{}/32 dev lo\n", n / 250, n % 250);
    }
    batch.stdin.take().unwrap().write_all((lines + last).as_bytes()).unwrap();
    assert!(batch.wait().unwrap().success());
    assert!(dropped() > 0, "the test must overrun the socket");
}

pub fn give_up(capability: CapabilitySet) {
    let mut sets = capabilities(None).unwrap();
    sets.effective.remove(capability);
    set_capabilities(None, sets).unwrap();
}

pub fn config(interface: &str, items: &[&str]) -> Config {
    let mut settings = serde_json::Map::new();
    settings.insert("interface".to_owned(), interface.into());
    // Probes would slow down these tests.
    settings.insert("probe".to_owned(), 0.into());
    let default = Interface::of(interface);
    let item = |i: &&str| ip_item(i, IpItem::parse(i, &default).ok());
    let items = items.iter().map(item).collect();
    let server = Server {
        host: None,
        id: "n".to_owned(),
        short: ShortId::of("n"),
        addr: "127.0.0.1:1".parse().unwrap(),
        more: Vec::new(),
        systems: vec![0],
        priority: 1,
        retired: false,
    };
    let system = System { config: settings, ..System::plain("ip", "ip_up", items) };
    Config::plain(vec![server], vec![system])
}

/// Returns a config of groups. Each is a list of addresses in the notation of `data`.
pub fn groups(interface: &str, groups: &[&[&str]]) -> Config {
    let mut config = config(interface, &[]);
    let default = Interface::of(interface);
    let part = |text: &&str| IpItem::parse(text, &default).unwrap().parts.remove(0);
    let item = |texts: &&[&str]| {
        let ip = IpItem { parts: texts.iter().map(part).collect() };
        ip_item(texts[0], Some(ip))
    };
    config.systems[0].items = groups.iter().map(item).collect();
    config
}

pub fn item(item: usize) -> ItemRef {
    ItemRef { system: 0, item }
}

pub fn call(at: usize, action: HookAction) -> HookCall {
    HookCall {
        id: 1,
        item: item(at),
        action,
        reason: Reason::Home,
        timeout: Duration::from_secs(5),
        lifetime: Lifetime::ENDLESS,
    }
}

pub async fn alive(systems: &Systems, item: usize) -> Result<(), String> {
    systems.run(call(item, HookAction::Alive)).await
}

pub async fn down(systems: &Systems, item: usize) -> Result<(), String> {
    systems.run(call(item, HookAction::Down)).await
}

pub async fn here(systems: &Systems) -> Vec<bool> {
    systems.observe().await.unwrap().into_iter().map(|(_, present)| present).collect()
}

/// Asserts that `at` is close to `due`: a busy machine may be late, but never early.
pub fn assert_close(at: Duration, due: Duration) {
    let early = Duration::from_millis(2);
    let late = Duration::from_millis(250);
    assert!(at + early >= due && at <= due + late, "at {at:?}, due {due:?}");
}

/// Opens a packet socket on an interface, for frames of a protocol in network byte order. With
/// protocol 0 it only sends.
pub fn packet_socket(interface: &str, protocol: u16) -> socket2::Socket {
    use socket2::{Domain, Protocol, SockAddr, Socket, Type};
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(i32::from(protocol)))).unwrap();
    let index = index_of(interface);
    // SAFETY: `storage` is zeroed, large enough and aligned for a `sockaddr_ll`.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, len| {
            let ll = &mut *storage.cast::<libc::sockaddr_ll>();
            *ll = zeroed();
            ll.sll_family = libc::AF_PACKET as u16;
            ll.sll_protocol = protocol;
            ll.sll_ifindex = index;
            *len = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })
    }
    .unwrap();
    socket.bind(&address).unwrap();
    socket
}

/// The frames that arrive at an interface.
pub struct Wire {
    frames: UnboundedReceiver<(Instant, Vec<u8>)>,
}

impl Wire {
    pub fn tap(interface: &str) -> Self {
        let socket = packet_socket(interface, (libc::ETH_P_ALL as u16).to_be());
        socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let (sender, frames) = unbounded_channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 2048];
            while !sender.is_closed() {
                // SAFETY: the pointer and the length are those of a live array.
                let length =
                    unsafe { libc::recv(socket.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len(), 0) };
                if let Ok(length) = usize::try_from(length) {
                    drop(sender.send((Instant::now(), buffer[..length].to_vec())));
                }
            }
        });
        Self { frames }
    }

    pub async fn next(&mut self) -> (Instant, Vec<u8>) {
        self.frames.recv().await.expect("the tap lives as long as its receiver")
    }

    /// Waits for the next announcement, and returns when it arrived.
    pub async fn announcement(&mut self) -> Instant {
        loop {
            let (at, frame) = self.next().await;
            if announced(&frame).is_some() {
                return at;
            }
        }
    }
}

pub fn index_of(interface: &str) -> i32 {
    let all = ip_json(&format!("link show dev {interface}"));
    i32::try_from(all[0]["ifindex"].as_i64().unwrap()).unwrap()
}

/// Returns the address that a frame announces: by ARP about the sender itself, or by an unsolicited
/// advertisement.
pub fn announced(frame: &[u8]) -> Option<IpAddr> {
    match frame.get(12..14)? {
        [0x08, 0x06] => {
            let (sender, target) = (frame.get(28..32)?, frame.get(38..42)?);
            let ip: [u8; 4] = sender.try_into().ok()?;
            (sender == target && frame[..6] == [0xff; 6]).then(|| ip.into())
        }
        [0x86, 0xdd] if frame.get(20) == Some(&58) && frame.get(54) == Some(&136) => {
            let ip: [u8; 16] = frame.get(62..78)?.try_into().ok()?;
            Some(Ipv6Addr::from(ip).into())
        }
        _ => None,
    }
}

fn ip_item(name: &str, ip: Option<IpItem>) -> Item {
    let mut item = Item::plain("ip", name);
    item.ip = ip;
    item
}
