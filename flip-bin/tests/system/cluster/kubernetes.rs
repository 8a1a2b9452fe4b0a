//! examples/kubernetes with real daemons, and a small HTTPS server in place of each API server.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use flip_tests::cluster::Watch;
use flip_tests::lab::{Lab, Process, Who};
use flip_tests::probe::wait_held;
use flip_tests::until::until_ok;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::support::{TIMEOUT, flip};

const IDS: [&str; 3] = ["cp1", "cp2", "cp3"];
const ADDRESS: [u8; 4] = [10, 0, 0, 100];
const PORT: u16 = 6443;
/// How often the client connects.
const EACH: Duration = Duration::from_millis(10);

/// Answers 200 to each request, until it is dropped.
struct ApiServer {
    listener: TcpListener,
    thread: Option<JoinHandle<()>>,
}

impl ApiServer {
    fn start(lab: &Lab, host: usize) -> Self {
        let listener = lab.enter(Who::Host(host), || TcpListener::bind(("0.0.0.0", PORT))).unwrap().unwrap();
        let (accepts, config) = (listener.try_clone().unwrap(), tls());
        let thread = thread::spawn(move || {
            for stream in accepts.incoming().map_while(Result::ok) {
                let config = Arc::clone(&config);
                thread::spawn(move || answer(stream, config));
            }
        });
        Self { listener, thread: Some(thread) }
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        // This ends `accept`, and from now on connections are refused.
        rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both).unwrap();
        self.thread.take().unwrap().join().unwrap();
    }
}

/// Returns the settings of a server whose certificate nobody has signed.
fn tls() -> Arc<ServerConfig> {
    let made = rcgen::generate_simple_self_signed(["kubernetes".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = builder.unwrap().with_no_client_auth();
    Arc::new(config.with_single_cert(vec![made.cert.der().clone()], key).unwrap())
}

fn answer(stream: TcpStream, config: Arc<ServerConfig>) {
    let mut stream = StreamOwned::new(ServerConnection::new(config).unwrap(), stream);
    let mut request = [0; 1024];
    // Other clients only connect.
    if stream.read(&mut request).is_ok_and(|read| request[..read].starts_with(b"GET /readyz ")) {
        let ok = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok";
        let _ = stream.write_all(ok).and_then(|()| stream.flush());
    }
}

/// Returns the longest time in which the client cannot connect to the address of the control plane,
/// from `event` until `settled` returns.
fn outage(lab: &Lab, what: &str, event: impl FnOnce(), settled: impl FnOnce()) -> Duration {
    let ended = AtomicBool::new(false);
    let client = || {
        let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
        // The last connection is made after the end.
        loop {
            let is_last = ended.load(Ordering::Relaxed);
            if TcpStream::connect_timeout(&SocketAddr::from((ADDRESS, PORT)), 5 * EACH).is_ok() {
                longest = longest.max(last.elapsed());
                last = Instant::now();
                if is_last {
                    return longest;
                }
            }
            thread::sleep(EACH);
        }
    };
    let outage = thread::scope(|scope| {
        let client = scope.spawn(|| lab.enter(Who::Client, client).unwrap());
        event();
        settled();
        ended.store(true, Ordering::Relaxed);
        client.join().unwrap()
    });
    println!("{what}: {} ms without a connection", outage.as_millis());
    outage
}

#[test]
#[ignore = "system"]
fn the_address_is_there_before_the_first_api_server_and_follows_them() {
    let lab = Lab::new(IDS.len()).unwrap();
    let places = (0..IDS.len()).map(|host| (Who::Host(host), host + 1)).chain([(Who::Client, 9)]);
    for (who, last) in places {
        let mut ip = lab.command(who, "ip").unwrap();
        ip.args(["address", "add", &format!("10.0.0.{last}/24"), "dev", "eth0"]);
        assert!(ip.status().unwrap().success());
    }
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("cluster.json");
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/kubernetes/cluster.json");
    std::fs::copy(example, &config).unwrap();
    let mut keygen = Command::new(flip());
    assert!(keygen.args(["keygen", "--out"]).arg(dir.path().join("key")).status().unwrap().success());
    let start = |(host, id): (usize, &str)| -> Process {
        let mut flip = lab.command(Who::Host(host), flip()).unwrap();
        flip.arg("--config").arg(&config).args(["--id", id, "--state-dir"]).arg(dir.path());
        lab.spawn(flip).unwrap()
    };
    let _daemons: Vec<_> = IDS.into_iter().enumerate().map(start).collect();
    let until_on = |host: usize| {
        wait_held(&lab, ADDRESS.into(), TIMEOUT, |held| *held == [host].into()).unwrap();
    };
    // `kubeadm init` needs the address before there is any API server. All are equally unhealthy.
    wait_held(&lab, ADDRESS.into(), TIMEOUT, |held| held.len() == 1).unwrap();

    let until_unhealthy = |count: usize| {
        until_ok("the checks have their results", TIMEOUT, || {
            let status = Watch::get(&dir.path().join(IDS[1]).join("flip.sock"), TIMEOUT);
            let items = status.map_err(|error| error.to_string())?.items;
            let is_so = items.iter().all(|item| item.unhealthy_on.len() == count);
            if is_so { Ok(()) } else { Err(format!("{items:?}")) }
        });
    };
    until_unhealthy(IDS.len());

    // It may run on any server: the address comes to the only one that works.
    let mut servers = [None, Some(ApiServer::start(&lab, 1)), None];
    // The address may have been there before, so it does not show that the check has passed.
    until_unhealthy(IDS.len() - 1);
    until_on(1);

    // Others that join change nothing.
    for host in [0, 2] {
        servers[host] = Some(ApiServer::start(&lab, host));
    }
    until_unhealthy(0);
    until_on(1);

    let until_left = |host: usize| {
        wait_held(&lab, ADDRESS.into(), TIMEOUT, |held| held.iter().any(|one| *one != host)).unwrap();
    };
    let stopped = outage(&lab, "the API server stops", || servers[1] = None, || until_left(1));
    assert!(stopped < Duration::from_secs(5), "{stopped:?}");
    let holder = *wait_held(&lab, ADDRESS.into(), TIMEOUT, |held| held.len() == 1).unwrap().first().unwrap();
    let power = outage(&lab, "power loss", || lab.cut(holder).unwrap(), || until_left(holder));
    assert!(power < Duration::from_secs(5), "{power:?}");
}
