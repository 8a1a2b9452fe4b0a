//! PostgreSQL and pgbouncer as child processes of a test, which end with it.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::Instant;

use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::support::TIMEOUT;

/// `nobody` and `nogroup` of Debian: these programs refuse root.
const NOBODY: u32 = 65_534;
/// The port of a pooler; each test has only one.
pub const POOLER: u16 = 6432;

/// Returns the directory of the newest PostgreSQL's programs.
fn programs() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?;
    let versions = versions.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let program = |version| PathBuf::from(format!("/usr/lib/postgresql/{version}/bin"));
    versions.filter(|version| program(*version).join("postgres").exists()).max().map(program)
}

/// Runs commands in a directory.
pub fn shell(dir: &Path, commands: &str) {
    let mut command = Command::new("sh");
    command.args(["-ec", commands]).current_dir(dir);
    run(command);
}

/// Prepares a program to run as nobody if this process is root, and to die with the test.
fn unprivileged(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new("setpriv");
    if geteuid().is_root() {
        let nobody = NOBODY.to_string();
        command.args(["--reuid", &nobody, "--regid", &nobody, "--clear-groups"]);
    }
    command.args(["--pdeathsig", "KILL", "--"]).arg(program.as_ref()).current_dir("/").stdin(Stdio::null());
    command
}

fn give_away(path: &Path) {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }
}

fn run(mut command: Command) -> String {
    let done = command.output().unwrap();
    assert!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap().trim().to_owned()
}

fn psql(host: &str, port: u16, user: &str, database: &str, query: &str) -> Command {
    let mut command = Command::new(programs().unwrap().join("psql"));
    command.args(["-h", host, "-p", &port.to_string(), "-U", user, "-d", database, "-XAtqc", query]);
    command.env("PGSSLMODE", "disable").stdin(Stdio::null());
    command
}

/// A PostgreSQL server. It listens on a loopback address that no other test uses.
pub struct Postgres {
    pub address: Ipv4Addr,
    pub port: u16,
    pub dir: PathBuf,
    /// Removes the whole directory when it is dropped.
    _folder: tempfile::TempDir,
    process: Option<Child>,
}

impl Postgres {
    /// Creates a server that admits clients over the network by these rules of pg_hba.conf.
    pub fn new(rules: &str) -> Self {
        static NEXT: AtomicU16 = AtomicU16::new(5432);
        let folder = tempfile::Builder::new().prefix("flip-postgres-").tempdir().unwrap();
        let dir = folder.path().to_owned();
        give_away(&dir);
        let data = dir.join("data");
        let mut command = unprivileged(programs().unwrap().join("initdb"));
        command.arg("-D").arg(&data).args(["-A", "trust", "-U", "postgres", "--no-sync", "-E", "UTF8"]);
        run(command);
        fs::write(data.join("pg_hba.conf"), format!("local all all trust\n{rules}\n")).unwrap();
        let [_, a, b, c] = std::process::id().to_be_bytes();
        let port = NEXT.fetch_add(1, Relaxed);
        Self { address: Ipv4Addr::new(127, a | 0x80, b, c), port, dir, _folder: folder, process: None }
    }

    /// Gives the server a self-signed certificate.
    pub fn self_signed(&self) {
        shell(
            &self.dir,
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout server.key -out server.crt",
        );
    }

    /// Starts or restarts the server with these settings, and waits until it answers.
    pub fn start(&mut self, settings: &[&str]) {
        self.stop();
        let key = self.dir.join("server.key");
        if key.exists() {
            fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
            give_away(&key);
        }
        let file = |name: &str| self.dir.join(name).display().to_string();
        let mut command = unprivileged(programs().unwrap().join("postgres"));
        command.args(["-D", &file("data"), "-k", &file(""), "-p", &self.port.to_string()]);
        let own = [
            format!("listen_addresses={}", self.address),
            format!("ssl_cert_file={}", file("server.crt")),
            format!("ssl_key_file={}", file("server.key")),
            "fsync=off".to_owned(),
            "shared_buffers=16MB".to_owned(),
        ];
        for setting in own.iter().map(String::as_str).chain(settings.iter().copied()) {
            command.args(["-c", setting]);
        }
        let log = File::create(self.dir.join("log")).unwrap();
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let mut process = command.spawn().unwrap();
        let end = Instant::now() + TIMEOUT;
        while !self.query("SELECT 1").output().unwrap().status.success() {
            let ended = process.try_wait().unwrap().is_some() || Instant::now() > end;
            assert!(!ended, "PostgreSQL does not start: {}", self.log());
        }
        self.process = Some(process);
    }

    fn query(&self, query: &str) -> Command {
        psql(self.dir.to_str().unwrap(), self.port, "postgres", "postgres", query)
    }

    /// Returns the first value of a query's result.
    pub fn ask(&self, query: &str) -> String {
        run(self.query(query))
    }

    /// Returns the server's log since its start.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap()
    }

    fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            // Its child processes end with it when it is asked to end.
            let _gone = kill_process(Pid::from_child(&process), Signal::QUIT);
            let _ended = process.wait();
        }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A pgbouncer at the address of a server.
pub struct Pooler {
    address: String,
    dir: tempfile::TempDir,
    process: Child,
}

impl Pooler {
    /// Starts a pooler with a line for its databases, and waits until it answers.
    pub fn start(server: &Postgres, database: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("flip-pgbouncer-").tempdir().unwrap();
        give_away(dir.path());
        let (users, config) = (dir.path().join("users"), dir.path().join("config"));
        fs::write(&users, "\"pgbouncer\" \"\"\n\"postgres\" \"\"\n").unwrap();
        let address = server.address.to_string();
        let database = database.replace("{address}", &address).replace("{port}", &server.port.to_string());
        let text = format!(
            "[databases]\n{database}\n[pgbouncer]\nlisten_addr = {address}\nlisten_port = {POOLER}\n\
             auth_type = trust\nauth_file = {}\nadmin_users = pgbouncer\nunix_socket_dir =\n",
            users.display()
        );
        fs::write(&config, text).unwrap();
        let log = File::options().create(true).append(true).open(dir.path().join("log")).unwrap();
        let mut command = unprivileged("/usr/sbin/pgbouncer");
        command.arg(&config).stdout(log.try_clone().unwrap()).stderr(log);
        let mut pooler = Self { address, dir, process: command.spawn().unwrap() };
        let end = Instant::now() + TIMEOUT;
        while !pooler.ask("pgbouncer", "pgbouncer", "SHOW VERSION").output().unwrap().status.success() {
            let ended = pooler.process.try_wait().unwrap().is_some() || Instant::now() > end;
            assert!(!ended, "pgbouncer does not start: {}", pooler.log());
        }
        // Its lines about psql would disturb a test.
        File::options().write(true).open(pooler.dir.path().join("log")).unwrap().set_len(0).unwrap();
        pooler
    }

    fn ask(&self, user: &str, database: &str, query: &str) -> Command {
        psql(&self.address, POOLER, user, database, query)
    }

    /// Runs a command on the console.
    pub fn console(&self, command: &str) {
        run(self.ask("pgbouncer", "pgbouncer", command));
    }

    /// Starts a client of the database `postgres` that runs one query.
    pub fn client(&self) -> Child {
        let mut command = self.ask("postgres", "postgres", "SELECT 1");
        command.stdout(Stdio::null()).spawn().unwrap()
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _gone = self.process.kill();
        let _ended = self.process.wait();
    }
}
