//! A database with its disk, a web server and their address, which unchanged resource agents run on
//! two of three machines. A bind mount of a shared folder stands in for the disk.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::lab::{Lab, Who, host_ip, vip};
use crate::local::{KEY, name};
use crate::machine::{Disk, Machine};
use crate::postgres;

/// The files in `examples/systemd`.
pub const UNITS: [&str; 5] = [
    "flip.service",
    "flip-host@.service",
    "flip-host@.socket",
    "flip-watchdog.service",
    "flip-watchdog.socket",
];

/// Installs a program as `flip`, with the shipped units and a config.
///
/// # Errors
/// When a file cannot be copied.
pub fn install_flip(machine: &Machine, program: &Path, config: &Value) -> anyhow::Result<()> {
    machine.write("/usr/bin/flip", &std::fs::read(program)?)?;
    let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/systemd");
    for unit in UNITS {
        machine.write(&format!("/lib/systemd/system/{unit}"), &std::fs::read(units.join(unit))?)?;
    }

    machine.write("/etc/flip/cluster.json", config.to_string().as_bytes())?;
    machine.type_in("chmod +x /usr/bin/flip; mkdir /etc/flip/scripts; systemctl daemon-reload").map(drop)
}

/// Returns a config with this system as `db`. Servers after the second only vote.
#[must_use]
pub fn config(servers: usize, lease: &str, system: &Value) -> Value {
    let mut config = json!({ "key": KEY, "lease": lease, "cluster": { "system": { "db": system } } });
    for host in 0..servers {
        let systems: &[&str] = if host < 2 { &["db"] } else { &[] };
        config["servers"][name(host)] = json!({ "ip": host_ip(Who::Host(host)), "systems": systems });
    }
    config
}

/// The network and the shared folder.
pub struct ServiceLab {
    /// Its three hosts.
    pub lab: Lab,
    shared: tempfile::TempDir,
    /// The folder of PostgreSQL's programs.
    programs: String,
}

impl ServiceLab {
    /// Builds the lab.
    ///
    /// # Errors
    /// Without root or PostgreSQL.
    pub fn new() -> anyhow::Result<Self> {
        let shared = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        let programs = postgres::programs().context("there is no PostgreSQL")?.display().to_string();
        Ok(Self { lab: Lab::new(3)?, shared, programs })
    }

    /// Boots a machine, with the state dir that it had before. The first one creates the database.
    ///
    /// # Errors
    /// When it does not boot.
    pub fn boot(&self, host: usize) -> anyhow::Result<Machine> {
        let disk = Disk::new(&self.lab)?;
        let machine = Machine::boot_from(&self.lab, host, &name(host), &disk, Some(self.shared.path()))?;
        machine.type_in(&format!(
            "set -e; cd /; mkdir -p /srv/db /shared/state-{host}; mount --bind /shared/state-{host} /var/lib/flip
             [ ! -e /shared/disk ] || exit 0
             install --directory --owner postgres /shared/disk
             runuser -u postgres -- {}/initdb --no-sync --auth trust /shared/disk/main
             echo \"listen_addresses = '*'\" >>/shared/disk/main/postgresql.conf
             echo 'host all all all trust' >>/shared/disk/main/pg_hba.conf",
            self.programs
        ))?;
        Ok(machine)
    }

    /// Returns the agents in their order, as entries of `group`.
    #[must_use]
    pub fn agents(&self) -> Vec<Value> {
        let disk =
            json!({ "device": "/shared/disk", "directory": "/srv/db", "fstype": "none", "options": "bind" });
        let database = json!({ "pgctl": format!("{}/pg_ctl", self.programs), "pgdata": "/srv/db/main" });
        vec![
            json!({ "agent": "Filesystem", "params": disk }),
            json!({ "agent": "pgsql", "promotable": false, "params": database }),
            json!({ "agent": "nginx", "params": { "configfile": "/etc/nginx/nginx.conf" } }),
        ]
    }

    /// Prepares Debian's units for what the [agents](Self::agents) run. Returns them in their order,
    /// as entries of `group`.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn install_units(&self, machine: &Machine) -> anyhow::Result<Vec<Value>> {
        let version = self.programs.split('/').nth_back(1).context("the folder has no version")?;
        let folder = format!("/etc/postgresql/{version}/main");
        machine.type_in(&format!("rm -rf {folder}; mkdir -p {folder}"))?;

        let settings = format!(
            "data_directory = '/srv/db/main'\nhba_file = '/srv/db/main/pg_hba.conf'\nlisten_addresses = '*'\n\
             port = 5432\nexternal_pid_file = '/run/postgresql/{version}-main.pid'\n"
        );
        machine.write(&format!("{folder}/postgresql.conf"), settings.as_bytes())?;
        machine.write("/etc/fstab", b"/shared/disk /srv/db none bind,noauto\n")?;
        machine.type_in(&format!("chown -R postgres: {folder}; systemctl daemon-reload"))?;

        let units = ["srv-db.mount", &format!("postgresql@{version}-main"), "nginx"];
        Ok(units.map(|unit| json!({ "unit": unit })).into())
    }

    /// Boots a machine, and starts flip on it.
    ///
    /// # Errors
    /// When either fails.
    pub fn boot_with_flip(&self, host: usize, program: &Path, lease: &str) -> anyhow::Result<Machine> {
        let system = json!({
            "alive": "ocf", "down": "ocf", "isolated": "drop", "failback": "never",
            "data": [{ "name": "shop", "group": self.agents(), "ip": vip(0) }],
        });

        let machine = self.boot(host)?;
        install_flip(&machine, program, &config(3, lease, &system))?;
        machine.type_in("systemctl enable flip-host@db && systemctl start --no-block flip")?;
        Ok(machine)
    }

    /// Sends a query from the client to the service's address.
    ///
    /// # Errors
    /// When the database does not answer.
    pub fn query(&self, query: &str) -> anyhow::Result<String> {
        postgres::ask(&self.lab, Who::Client, &vip(0).to_string(), postgres::PORT, query)
    }

    /// Returns the host whose database answers the client.
    #[must_use]
    pub fn serving_host(&self) -> Option<usize> {
        let answer = self.query("select pg_read_file('/etc/hostname')").ok()?;
        (0..2).find(|host| name(*host) == answer)
    }
}
