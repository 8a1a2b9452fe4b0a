//! Debian's keepalived in a lab. It has the same methods as [`crate::cluster`], so that the same
//! probe can measure both.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::net::IpAddr;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::Signal;

use crate::lab::{INTERFACE, Lab, Process, Scratch, Who, host_ip, host_ip6, vip, vip6};
use crate::probe::wait_held;
use crate::vip_bench;

/// The settings of keepalived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spec {
    /// `advert_int`. Whole seconds mean VRRP version 2, keepalived's default. Other values mean
    /// version 3, which has hundredths of a second, from 10 ms on.
    pub advert: Duration,
    /// The number of virtual IPv4 addresses, from `vip(0)` on. Each has a VRRP instance. Their
    /// homes are host 0, 1, 2, 0 and so on.
    pub vips: usize,
    /// True for as many virtual IPv6 addresses, from `vip6(0)` on, with the same homes.
    pub ip6: bool,
    /// The priority of an address on its home. The lower it is, the longer keepalived waits before
    /// it takes an address.
    pub priority: usize,
    /// How much lower the priority is on each host that follows the home.
    pub priority_step: usize,
    /// The prefix of the addresses; none to write none, which means that of a single address.
    pub prefix: Option<[u8; 2]>,
    /// True if an address stays where it is when its home is back (`nopreempt`).
    pub stays: bool,
    /// True to advertise to the other hosts one by one (`unicast_peer`), and not by multicast.
    pub unicast: bool,
    /// The number of further addresses that move with `vip(0)`, from `vip_bench::address(0)` on. They are
    /// not in the advertisements (`virtual_ipaddress_excluded`), which have room for 255.
    pub excluded: usize,
    /// A further line of `global_defs`.
    pub setting: &'static str,
}

impl Default for Spec {
    /// One advertisement per second, which is keepalived's own default.
    fn default() -> Self {
        let advert = Duration::from_secs(1);
        Self {
            advert,
            vips: 1,
            ip6: false,
            priority: 250,
            priority_step: 10,
            prefix: None,
            stays: false,
            unicast: false,
            excluded: 0,
            setting: "",
        }
    }
}

impl Spec {
    fn version(&self) -> u8 {
        if self.advert.subsec_nanos() == 0 { 2 } else { 3 }
    }

    /// Returns the config of one host. Other settings keep keepalived's defaults, such as
    /// preemption and the way in which it announces an address.
    fn config(&self, host: usize, hosts: usize) -> String {
        let mut text = format!(
            "global_defs {{\n  router_id h{host}\n  vrrp_version {}\n  enable_script_security\n  {}\n}}\n",
            self.version(),
            self.setting
        );
        let families = if self.ip6 { 2 } else { 1 };
        for (id, (k, family)) in
            (0..self.vips).flat_map(|k| (0..families).map(move |family| (k, family))).enumerate()
        {
            let behind = (host + hosts - k % hosts) % hosts;
            let priority = self.priority - self.priority_step * behind;
            let advert = self.advert.as_secs_f64();
            let address = [vip(k), vip6(k)][family];
            let prefix = self.prefix.map_or_else(String::new, |prefix| format!("/{}", prefix[family]));
            let _ = write!(
                text,
                "vrrp_instance V{id} {{\n  state BACKUP\n  interface {INTERFACE}\n  virtual_router_id {}\n  \
                 priority {priority}\n  advert_int {advert}\n  \
                 virtual_ipaddress {{\n    {address}{prefix} dev {INTERFACE}\n  }}\n",
                id + 1
            );
            if id == 0 && self.excluded > 0 {
                text += "  virtual_ipaddress_excluded {\n";
                for k in 0..self.excluded {
                    let _ = writeln!(text, "    {} dev {INTERFACE}", vip_bench::address(k));
                }
                text += "  }\n";
            }
            if self.stays {
                text += "  nopreempt\n";
            }
            if self.unicast {
                let ip = |host| -> IpAddr {
                    let who = Who::Host(host);
                    if family == 0 { host_ip(who).into() } else { host_ip6(who).into() }
                };
                let _ = write!(text, "  unicast_src_ip {}\n  unicast_peer {{\n", ip(host));
                for other in (0..hosts).filter(|other| *other != host) {
                    let _ = writeln!(text, "    {}", ip(other));
                }
                text += "  }\n";
            }
            text += "}\n";
        }
        text
    }
}

/// A keepalived on every host of a lab. When this is dropped, all of them end and their files are
/// removed.
pub struct Keepalived {
    spec: Spec,
    processes: Vec<Option<Process>>,
    scratch: Scratch,
    lab: Lab,
}

impl Keepalived {
    /// Starts keepalived on every host, without waiting for anything: see
    /// [`Keepalived::wait_settled`].
    ///
    /// # Errors
    /// When keepalived is not installed.
    pub fn start(lab: &Lab, spec: &Spec) -> anyhow::Result<Self> {
        let least = Duration::from_millis(10);
        ensure!(spec.advert >= least, "VRRP cannot advertise more often than every {least:?}");
        available().map_err(anyhow::Error::msg)?;
        let mut all = Self { spec: *spec, processes: Vec::new(), scratch: Scratch::new()?, lab: lab.clone() };
        all.processes.resize_with(lab.hosts(), || None);
        for n in 0..lab.hosts() {
            all.launch(n)?;
        }
        Ok(all)
    }

    fn launch(&mut self, n: usize) -> anyhow::Result<()> {
        let config = self.scratch.write(&format!("h{n}.conf"), &self.spec.config(n, self.lab.hosts()))?;
        let file = |suffix: &str| self.scratch.path().join(format!("h{n}.{suffix}"));
        // The files of a killed keepalived: the new one would take the dying process for a running
        // one.
        for left in ["pid", "vrrp.pid", "checkers.pid"] {
            let _ = fs::remove_file(file(left));
        }
        let mut command = self.lab.command(Who::Host(n), "keepalived")?;
        // In the foreground, with a detailed log to the console, and VRRP only.
        command.args(["-n", "-l", "-D", "-P"]).arg("-f").arg(&config);
        command
            .arg("-p")
            .arg(file("pid"))
            .arg("-r")
            .arg(file("vrrp.pid"))
            .arg("-c")
            .arg(file("checkers.pid"));
        let log = self.scratch.log(&log_name(n))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.processes[n] = Some(self.lab.spawn(command)?);
        Ok(())
    }

    /// Kills keepalived with all its processes, which then release nothing.
    ///
    /// # Errors
    /// When it does not run.
    pub fn kill(&mut self, n: usize) -> anyhow::Result<()> {
        self.slot(n)?.take().context("it does not run")?.kill()
    }

    /// Asks keepalived to end, so that it releases its addresses. [`Keepalived::wait_exit`] waits
    /// for it.
    ///
    /// # Errors
    /// When it does not run.
    pub fn term(&self, n: usize) -> anyhow::Result<()> {
        self.process(n)?.signal(Signal::TERM)
    }

    /// Waits until keepalived has ended by itself.
    ///
    /// # Errors
    /// When it does not end within `limit`; with its log.
    pub fn wait_exit(&mut self, n: usize, limit: Duration) -> anyhow::Result<ExitStatus> {
        let status = self.slot(n)?.as_mut().context("it does not run")?.wait(limit);
        status.with_context(|| self.scratch.tail(&log_name(n)))
    }

    /// Suspends keepalived with all its processes.
    ///
    /// # Errors
    /// When it does not run.
    pub fn stop(&self, n: usize) -> anyhow::Result<()> {
        self.process(n)?.signal_group(Signal::STOP)
    }

    /// Lets a suspended keepalived continue.
    ///
    /// # Errors
    /// When it does not run.
    pub fn cont(&self, n: usize) -> anyhow::Result<()> {
        self.process(n)?.signal_group(Signal::CONT)
    }

    /// Kills keepalived, if it runs, and starts it again.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn restart(&mut self, n: usize) -> anyhow::Result<()> {
        drop(self.slot(n)?.take());
        self.launch(n)
    }

    /// Returns the log of a host.
    #[must_use]
    pub fn log(&self, n: usize) -> String {
        self.scratch.read(&log_name(n))
    }

    /// Returns the first process of keepalived on a host.
    ///
    /// # Errors
    /// When it does not run.
    pub fn process(&self, n: usize) -> anyhow::Result<&Process> {
        let process = self.processes.get(n).with_context(|| format!("there is no host {n}"))?;
        process.as_ref().with_context(|| format!("keepalived does not run on host {n}"))
    }

    /// Returns the virtual addresses.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpAddr> {
        let six = if self.spec.ip6 { self.spec.vips } else { 0 };
        (0..self.spec.vips).map(vip).chain((0..six).map(vip6)).collect()
    }

    /// Waits until the kernels report every address on one host only: of those where keepalived
    /// runs, the one with the highest priority for it. Returns these hosts.
    ///
    /// # Errors
    /// After `limit`; with the logs.
    pub fn wait_settled(&self, limit: Duration) -> anyhow::Result<Vec<usize>> {
        let hosts = self.lab.hosts();
        let runs = |host: usize| self.processes[host].as_ref().is_some_and(Process::running);
        let running: BTreeSet<_> = (0..hosts).filter(|host| runs(*host)).collect();
        let mut settled = Vec::new();
        for (k, address) in self.addresses().into_iter().enumerate() {
            let k = k % self.spec.vips;
            let first = (k..k + hosts).map(|n| n % hosts).find(|host| running.contains(host));
            let first = first.context("keepalived runs nowhere")?;
            wait_held(&self.lab, address, limit, |holders| holders & &running == [first].into())
                .with_context(|| self.tails())?;
            settled.push(first);
        }
        Ok(settled)
    }

    fn tails(&self) -> String {
        (0..self.processes.len()).map(|n| self.scratch.tail(&log_name(n))).collect()
    }

    fn slot(&mut self, n: usize) -> anyhow::Result<&mut Option<Process>> {
        self.processes.get_mut(n).with_context(|| format!("there is no host {n}"))
    }
}

/// Checks whether keepalived is installed.
///
/// # Errors
/// The command that installs it.
pub fn available() -> Result<(), String> {
    let mut version = Command::new("keepalived");
    match version.arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) | Err(_) => Err("keepalived is missing: apt-get install keepalived".to_owned()),
    }
}

fn log_name(n: usize) -> String {
    format!("h{n}.log")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_host_is_home_to_some_addresses() {
        let spec = Spec { advert: Duration::from_millis(20), vips: 4, ..Spec::default() };
        let config = spec.config(1, 3);
        for part in ["vrrp_version 3", "advert_int 0.02", "10.77.0.203 dev eth0", "virtual_router_id 4"] {
            assert!(config.contains(part), "{part} in {config}");
        }
        let priorities: Vec<_> = config.lines().filter_map(|l| l.trim().strip_prefix("priority ")).collect();
        assert_eq!(priorities, ["240", "250", "230", "240"]);
        assert!(Spec::default().config(0, 3).contains("vrrp_version 2"));
    }
}
