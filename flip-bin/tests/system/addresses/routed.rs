//! examples/routed with real daemons: flip puts addresses on `lo`, BIRD or FRR beside it announces
//! them to a router, and a client behind that router counts what it loses. Also for sites.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use flip_tests::cluster::Watch;
use flip_tests::lab::{Lab, Process, Who, host_ip};
use flip_tests::probe::Probe;
use flip_tests::sites::{SITES, Sites};
use flip_tests::until::until_ok;
use serde_json::json;

use crate::support::run::{Outcome, Run, ip};
use crate::support::{TIMEOUT, flip};

const IDS: [&str; 3] = ["web1", "web2", "web3"];
/// The host after the servers.
const ROUTER: usize = IDS.len();
/// How often the client asks.
const EACH: Duration = Duration::from_millis(1);
/// How long the client asks before and after each event.
const AROUND: Duration = Duration::from_millis(500);
/// Addresses of the example: the first two are on one server, with these homes, and the last one is
/// on all.
const FOUR: &str = "192.0.2.10";
const FOUR_HOME: usize = 0;
const SIX: &str = "2001:db8::10";
const SIX_HOME: usize = 1;
const EVERYWHERE: &str = "192.0.2.20";

fn example(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/routed").join(file)
}

/// The servers of the example, each with flip and a routing daemon, and the router between them and
/// the client.
struct Network {
    daemons: Vec<Process>,
    /// The routing daemons of each server.
    routing: Vec<Vec<Process>>,
    dir: tempfile::TempDir,
    lab: Lab,
}

impl Network {
    /// Starts the router, the servers, and on each server what `routing` starts there. Waits until
    /// the router sends packets for each address to its home.
    fn start(routing: impl Fn(&Self, usize) -> Vec<Process>) -> Self {
        let lab = Lab::new(IDS.len() + 1).unwrap();
        let mut network =
            Self { daemons: Vec::new(), routing: Vec::new(), dir: tempfile::tempdir().unwrap(), lab };
        network.connect();
        fs::copy(example("cluster.json"), network.config()).unwrap();
        let mut keygen = Command::new(flip());
        assert!(
            keygen.args(["keygen", "--out"]).arg(network.dir.path().join("key")).status().unwrap().success()
        );
        let router = network.bird(ROUTER, "router.conf");
        network.routing.resize_with(IDS.len(), Vec::new);
        network.routing.push(vec![router]);
        for (host, id) in IDS.into_iter().enumerate() {
            network.routing[host] = routing(&network, host);
            let mut flip = network.lab.command(Who::Host(host), flip()).unwrap();
            flip.arg("--config").arg(network.config()).args(["--id", id, "--state-dir"]);
            flip.arg(network.dir.path()).stderr(network.log(id));
            network.daemons.push(network.lab.spawn(flip).unwrap());
        }
        network.until_home();
        network
    }

    fn config(&self) -> PathBuf {
        self.dir.path().join("cluster.json")
    }

    /// Gives the hosts the addresses of the example, and puts the client behind the router.
    fn connect(&self) {
        let (router, client) = (Who::Host(ROUTER), Who::Client);
        for host in 0..IDS.len() {
            let last = host + 1;
            self.ip(Who::Host(host), &format!("address add 10.0.0.{last}/24 dev eth0"));
            self.ip(Who::Host(host), &format!("address add fd00::{last}/64 dev eth0"));
            self.ip(Who::Host(host), "route add default via 10.0.0.254");
            self.ip(Who::Host(host), "route add default via fd00::fe");
        }
        for address in ["10.0.0.254/24", "fd00::fe/64", "198.51.100.1/24", "2001:db8:c::1/64"] {
            self.ip(router, &format!("address add {address} dev eth0"));
        }
        self.ip(client, "address add 198.51.100.9/24 dev eth0");
        self.ip(client, "address add 2001:db8:c::9/64 dev eth0");
        self.ip(client, "route add default via 198.51.100.1");
        self.ip(client, "route add default via 2001:db8:c::1");
        // The lab has one wire, and the client must not learn of a shorter way on it.
        for (who, name, value) in [
            (router, "ipv4/conf/all/send_redirects", "0"),
            (router, "ipv4/conf/eth0/send_redirects", "0"),
            (router, "ipv4/ip_forward", "1"),
            (router, "ipv6/conf/all/forwarding", "1"),
            (client, "ipv6/conf/eth0/accept_redirects", "0"),
        ] {
            let set = || fs::write(Path::new("/proc/sys/net").join(name), value);
            self.lab.enter(who, set).unwrap().unwrap();
        }
    }

    fn ip(&self, who: Who, arguments: &str) -> String {
        ip(&self.lab, who, arguments)
    }

    fn log(&self, name: &str) -> File {
        let path = self.dir.path().join(format!("{name}.log"));
        fs::OpenOptions::new().create(true).append(true).open(path).unwrap()
    }

    /// Starts BIRD on a host with a file of the example.
    fn bird(&self, host: usize, config: &str) -> Process {
        let mut bird = self.lab.command(Who::Host(host), "bird").unwrap();
        bird.arg("-f").arg("-c").arg(example(config));
        bird.arg("-s").arg(self.dir.path().join(format!("bird{host}")));
        bird.stdout(Stdio::null()).stderr(self.log(&format!("bird{host}")));
        self.lab.spawn(bird).unwrap()
    }

    /// Starts FRR on a server with the file of the example, in which each server puts in its own
    /// address.
    fn frr(&self, host: usize) -> Vec<Process> {
        let folder = self.dir.path().join(format!("frr{host}"));
        // Its daemons run as the user frr.
        fs::set_permissions(self.dir.path(), Permissions::from_mode(0o711)).unwrap();
        let mut install = Command::new("install");
        install.args(["-d", "-o", "frr", "-g", "frr"]).arg(&folder);
        assert!(install.status().unwrap().success());
        let daemons = ["zebra", "bfdd", "bgpd"].map(|name| {
            let mut daemon = self.lab.command(Who::Host(host), format!("/usr/lib/frr/{name}")).unwrap();
            daemon.arg("--vty_socket").arg(&folder).arg("-z").arg(folder.join("zserv"));
            daemon.arg("-i").arg(folder.join(name)).args(["-f", "/dev/null"]);
            if name == "bfdd" {
                daemon.arg("--bfdctl").arg(folder.join("bfdctl"));
            }
            daemon.args(["--log", "stdout"]).stdout(self.log(&format!("frr{host}")));
            daemon.stderr(self.log(&format!("frr{host}")));
            let daemon = self.lab.spawn(daemon).unwrap();
            until_ok("it listens", TIMEOUT, || {
                let socket = folder.join(format!("{name}.vty"));
                UnixStream::connect(&socket).map(drop).map_err(|error| error.to_string())
            });
            daemon
        });
        let text = fs::read_to_string(example("frr.conf")).unwrap();
        assert!(text.contains("router-id 10.0.0.1\n"));
        let config = folder.join("frr.conf");
        fs::write(&config, text.replace("router-id 10.0.0.1", &format!("router-id 10.0.0.{}", host + 1)))
            .unwrap();
        let mut vtysh = Command::new("vtysh");
        vtysh.arg("--vty_socket").arg(&folder).arg("-f").arg(&config).run().ok();
        daemons.into()
    }

    /// Waits until the router sends packets for an address to the right servers.
    fn until_sent(&self, address: &str, is_right: impl Fn(&BTreeSet<usize>) -> bool) {
        let family = if address.contains(':') { "-6" } else { "-4" };
        until_ok("the router sends packets to the right servers", TIMEOUT, || {
            let routes = self.ip(Who::Host(ROUTER), &format!("{family} route show {address}"));
            let goes_to = |host: &usize| {
                let last = host + 1;
                routes.contains(&format!("via 10.0.0.{last} "))
                    || routes.contains(&format!("via fd00::{last} "))
            };
            let servers = (0..IDS.len()).filter(goes_to).collect();
            let has = |host: &usize| self.ip(Who::Host(*host), "address").contains(&format!(" {address}"));
            let holders = || (0..IDS.len()).filter(has).collect::<BTreeSet<_>>();
            if is_right(&servers) {
                Ok(())
            } else {
                Err(format!("{address} is on {:?}, and packets go to {servers:?}", holders()))
            }
        });
    }

    /// Waits until all servers are well, and the router sends packets for each address to its home.
    fn until_home(&self) {
        for id in IDS {
            until_ok("all servers are well", TIMEOUT, || {
                let socket = self.dir.path().join(id).join("flip.sock");
                let status = Watch::get(&socket, TIMEOUT).map_err(|error| error.to_string())?;
                // A cluster is also healthy while an address waits for the session of its home.
                let are_fit = status.items.iter().all(|item| item.unhealthy_on.is_empty());
                if status.healthy() && are_fit { Ok(()) } else { Err(format!("{:?}", status.items)) }
            });
        }
        self.until_sent(FOUR, |servers| *servers == [FOUR_HOME].into());
        self.until_sent(SIX, |servers| *servers == [SIX_HOME].into());
        self.until_sent(EVERYWHERE, |servers| servers.len() == IDS.len());
    }

    /// `flip check` accepts the example, and warns of an address that takes its network to `lo`.
    fn check(&self) {
        let check = |file: &Path| {
            let mut flip = self.lab.command(Who::Host(0), flip()).unwrap();
            flip.args(["check", "--strict", "--id", IDS[0], "--config"]).arg(file).arg("--state-dir");
            flip.arg(self.dir.path()).run()
        };
        check(&self.config()).ok();
        let text = fs::read_to_string(self.config()).unwrap();
        let file = self.dir.path().join("network.json");
        fs::write(&file, text.replace(SIX, &format!("{SIX}/64"))).unwrap();
        check(&file).warns("2001:db8::10/64 is on `lo`: this prefix");
    }

    /// Runs a command of flip on a server.
    fn flip(&self, host: usize, arguments: &[&str]) {
        let mut command = Command::new(flip());
        command.args(arguments).args(["--id", IDS[host], "--state-dir"]).arg(self.dir.path());
        command.run().ok();
    }

    /// Returns the server that answers the client at an address.
    fn answers(&self, address: &str) -> usize {
        let from = Instant::now();
        let probe = Probe::start(&self.lab, address.parse().unwrap(), EACH).unwrap();
        probe.wait_answered(TIMEOUT).unwrap();
        probe.stop().unwrap().answered_by(from, Instant::now())[0].host
    }

    /// Returns the longest time for which a client gets no answer from an address, when `event`
    /// takes the address away from its server. Another server answers then.
    fn outage(&self, what: &str, address: &str, event: impl FnOnce(usize)) -> Duration {
        let server = self.answers(address);
        let probe = Probe::start(&self.lab, address.parse().unwrap(), EACH).unwrap();
        probe.wait_answered(TIMEOUT).unwrap();
        thread::sleep(AROUND);
        let from = probe.mark();
        event(server);
        self.until_sent(address, |servers| !servers.is_empty() && !servers.contains(&server));
        thread::sleep(AROUND);
        let report = probe.stop().unwrap();
        let last = report.answered_by(from, Instant::now()).last().map(|service| service.host);
        assert!(last.is_some_and(|last| last != server), "{what}: {last:?} answers at the end");
        let outage = report.outage_since(from);
        println!("{what}: {} ms without an answer", outage.as_millis());
        outage
    }
}

impl Drop for Network {
    /// Shows the router's routes and all logs if the test fails.
    fn drop(&mut self) {
        if thread::panicking() {
            let socket = self.dir.path().join(format!("bird{ROUTER}"));
            if let Ok(routes) = Command::new("birdc").arg("-s").arg(socket).args(["show", "route"]).output() {
                eprintln!("--- the router\n{}", Outcome::from(routes).stdout);
            }
            for entry in fs::read_dir(self.dir.path()).into_iter().flatten().flatten() {
                let text = fs::read_to_string(entry.path()).unwrap_or_default();
                eprintln!("--- {}\n{text}", entry.path().display());
            }
        }
    }
}

/// Does to the servers what docs/routed.md has in its table.
fn each_event(network: &mut Network, with: &str) {
    let away = network.outage(&format!("{with}, flip drain"), FOUR, |server| {
        network.flip(server, &["drain"]);
    });
    let home = network.outage(&format!("{with}, flip undrain"), FOUR, |_| {
        network.flip(FOUR_HOME, &["undrain"]);
    });
    // FRR withdraws a route after some 65 ms. For so long, the old server still answers.
    for planned in [away, home] {
        assert!(planned < Duration::from_millis(50), "{planned:?}");
    }
    network.until_home();

    for (what, address) in [("one server", FOUR), ("all servers", EVERYWHERE)] {
        let mut off = None;
        let power = network.outage(&format!("{with}, power loss, an address on {what}"), address, |server| {
            network.lab.cut(server).unwrap();
            off = Some(server);
        });
        assert!(power < Duration::from_secs(5), "{power:?}");
        network.lab.mend(off.unwrap()).unwrap();
        network.until_home();
    }

    let mut routing = std::mem::take(&mut network.routing[SIX_HOME]);
    let dead = network.outage(&format!("{with} is killed"), SIX, |_| {
        routing.iter_mut().for_each(|daemon| daemon.kill().unwrap());
    });
    assert!(dead < Duration::from_secs(10), "{dead:?}");
}

/// Ends BIRD on a server and starts it again, as an update does.
fn restart(network: &mut Network) {
    let probe = Probe::start(&network.lab, FOUR.parse().unwrap(), EACH).unwrap();
    probe.wait_answered(TIMEOUT).unwrap();
    let from = probe.mark();
    network.routing[FOUR_HOME].iter_mut().for_each(|daemon| daemon.kill().unwrap());
    network.until_sent(FOUR, |servers| !servers.contains(&FOUR_HOME));
    network.routing[FOUR_HOME] = vec![network.bird(FOUR_HOME, "bird.conf")];
    network.until_home();
    network.answers(FOUR);
    let outage = probe.stop().unwrap().outage_since(from);
    println!("BIRD is restarted: {} ms without an answer", outage.as_millis());
    // With the default scan time of BIRD, it is more than 4 s.
    assert!(outage < Duration::from_secs(3), "{outage:?}");
}

#[test]
#[ignore = "interop"]
fn bird_announces_the_addresses_of_flip() {
    let mut network = Network::start(|network, host| vec![network.bird(host, "bird.conf")]);
    network.check();
    restart(&mut network);
    each_event(&mut network, "BIRD");
}

#[test]
#[ignore = "interop"]
fn frr_announces_the_addresses_of_flip() {
    let mut network = Network::start(Network::frr);
    each_event(&mut network, "FRR");
}

/// The servers of all sites announce their addresses to the client, which is its own router here.
#[test]
#[ignore = "interop"]
fn a_global_address_is_where_its_site_is() {
    let sites = Sites::start(flip(), &[], &json!({})).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let hosts = SITES.iter().flat_map(|(_, hosts)| *hosts).map(|host| (Who::Host(*host), "bird.conf"));
    let routing = hosts.chain([(Who::Client, "router.conf")]).enumerate().map(|(n, (who, file))| {
        let text = fs::read_to_string(example(file)).unwrap();
        let text = text.replace("10.0.0.254", "10.77.0.100").replace("10.0.0.0/24", "10.77.0.0/24");
        let config = dir.path().join(format!("{n}.conf"));
        fs::write(&config, text).unwrap();
        let mut bird = sites.lab().command(who, "bird").unwrap();
        bird.arg("-f").arg("-c").arg(config).arg("-s").arg(dir.path().join(n.to_string()));
        bird.stdout(Stdio::null()).stderr(Stdio::null());
        sites.lab().spawn(bird).unwrap()
    });
    let _routing: Vec<_> = routing.collect();
    sites.join().unwrap();
    let name = format!("{FOUR}@lo");
    sites.flip(4, &["item", "add", "--global", "ip", &name]).unwrap();
    let home = SITES[0].1;
    let until_sent_home = |is_home: bool| {
        until_ok("packets go to one server of the right site", TIMEOUT, || {
            let routes = ip(sites.lab(), Who::Client, &format!("route show {FOUR}"));
            let goes_to = |host: &usize| routes.contains(&format!("via {} ", host_ip(Who::Host(*host))));
            let hosts: Vec<_> =
                SITES.iter().flat_map(|(_, hosts)| *hosts).filter(|host| goes_to(host)).collect();
            if hosts.len() == 1 && home.contains(hosts[0]) == is_home { Ok(()) } else { Err(routes) }
        });
    };
    let outage = |what: &str, event: &dyn Fn()| {
        let probe = Probe::start(sites.lab(), FOUR.parse().unwrap(), EACH).unwrap();
        probe.wait_answered(TIMEOUT).unwrap();
        thread::sleep(AROUND);
        let from = probe.mark();
        event();
        until_sent_home(false);
        thread::sleep(AROUND);
        let outage = probe.stop().unwrap().outage_since(from);
        println!("{what}: {} ms without an answer", outage.as_millis());
        outage
    };
    let to = |site: usize| sites.flip(4, &["move", "--global", "--no-wait", &name, SITES[site].0]).unwrap();
    to(0);
    until_sent_home(true);
    let planned = outage("flip move --global", &|| drop(to(1)));
    assert!(planned < Duration::from_millis(50), "{planned:?}");
    to(0);
    until_sent_home(true);
    let power =
        outage("a site loses its power", &|| home.iter().for_each(|host| sites.lab().cut(*host).unwrap()));
    assert!(power < Duration::from_secs(15), "{power:?}");
}
