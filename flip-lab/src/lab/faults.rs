//! The packets that the bridge of a lab does not forward, as one nftables ruleset.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::Write as _;
use std::process::Stdio;
use std::sync::PoisonError;

use anyhow::{Context, bail, ensure};

use super::netlink::Netlink;
use super::{Lab, Who};
use crate::cluster::PORT;

/// The active faults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Faults {
    /// Hosts that neither send nor receive.
    pub(super) cut: BTreeSet<usize>,
    /// Pairs of a sender and a receiver. The receiver gets nothing from the sender.
    pub(super) one_way: BTreeSet<(Who, Who)>,
    /// Hosts whose daemons cannot exchange packets with those of others, while everything else
    /// passes.
    pub(super) daemon: BTreeSet<usize>,
    /// Hosts that can send but do not receive.
    pub(super) deaf: BTreeSet<usize>,
    /// The group of every host, and of the client at the end; `None` without a partition.
    pub(super) groups: Option<Vec<usize>>,
    /// The percentage of all datagrams that are lost at random.
    pub(super) loss: u8,
    /// The percentage of datagrams between hosts that are lost at random.
    pub(super) host_loss: u8,
}

impl Faults {
    /// Returns whether datagrams from `from` reach `to`, apart from random loss.
    fn passes(&self, from: Who, to: Who, hosts: usize) -> bool {
        let is_in = |set: &BTreeSet<usize>, who: Who| matches!(who, Who::Host(n) if set.contains(&n));
        let group = |who: Who| match (&self.groups, who) {
            (Some(groups), Who::Host(n)) => groups.get(n).copied(),
            (Some(groups), Who::Client) => groups.get(hosts).copied(),
            (None, _) | (_, Who::Bridge) => None,
        };
        !(is_in(&self.cut, from)
            || is_in(&self.cut, to)
            || is_in(&self.deaf, to)
            || self.one_way.contains(&(from, to))
            || group(from) != group(to))
    }

    /// Returns the ruleset, which replaces the previous one in one transaction.
    pub(super) fn render(&self, hosts: usize) -> String {
        let ports: Vec<_> = (0..hosts).map(Who::Host).chain([Who::Client]).collect();
        let mut refused = Vec::new();
        for &from in &ports {
            for &to in &ports {
                if from != to && !self.passes(from, to, hosts) {
                    refused.push(format!("\"{}\" . \"{}\"", from.port(), to.port()));
                }
            }
        }
        // Without the first line, the second one would fail if there is no table yet.
        let mut rules = String::from("table bridge lab\ndelete table bridge lab\n");
        rules.push_str("table bridge lab {\n  chain forward {\n");
        rules.push_str("    type filter hook forward priority 0; policy accept;\n");
        if !refused.is_empty() {
            let _ = writeln!(rules, "    iifname . oifname {{ {} }} drop", refused.join(", "));
        }
        for host in &self.daemon {
            let port = Who::Host(*host).port();
            for side in ["iifname", "oifname"] {
                let _ =
                    writeln!(rules, "    {side} \"{port}\" meta l4proto {{ tcp, udp }} th dport {PORT} drop");
            }
        }
        if self.loss > 0 {
            let _ = writeln!(rules, "    numgen random mod 100 < {} drop", self.loss);
        }
        if self.host_loss > 0 {
            let client = Who::Client.port();
            let _ = writeln!(
                rules,
                "    iifname != \"{client}\" oifname != \"{client}\" numgen random mod 100 < {} drop",
                self.host_loss
            );
        }
        rules.push_str("  }\n}\n");
        rules
    }
}

/// Methods that cause and end faults.
impl Lab {
    /// Separates a host from all others. Its carrier stays, but no packet passes.
    ///
    /// # Errors
    /// When nftables refuses.
    pub fn cut(&self, host: usize) -> anyhow::Result<()> {
        self.change(|faults| {
            faults.cut.insert(host);
        })
    }

    /// Blocks all packets between the daemon of a host and those of others, like a wrong firewall
    /// rule. Everybody can still reach the host itself.
    ///
    /// # Errors
    /// When nftables refuses.
    pub fn cut_daemon(&self, host: usize) -> anyhow::Result<()> {
        self.change(|faults| {
            faults.daemon.insert(host);
        })
    }

    /// Blocks packets from `from` to `to`. The other direction passes.
    ///
    /// # Errors
    /// When nftables refuses.
    pub fn cut_one_way(&self, from: Who, to: Who) -> anyhow::Result<()> {
        self.change(|faults| {
            faults.one_way.insert((from, to));
        })
    }

    /// Blocks all packets to a host, which can still send.
    ///
    /// # Errors
    /// When nftables refuses.
    pub fn deafen(&self, host: usize) -> anyhow::Result<()> {
        self.change(|faults| {
            faults.deaf.insert(host);
        })
    }

    /// Ends all faults of `cut`, `cut_daemon`, `cut_one_way` and `deafen` for this host.
    ///
    /// # Errors
    /// When nftables refuses.
    pub fn mend(&self, host: usize) -> anyhow::Result<()> {
        self.change(|faults| {
            faults.cut.remove(&host);
            faults.daemon.remove(&host);
            faults.deaf.remove(&host);
            faults.one_way.retain(|(from, to)| *from != Who::Host(host) && *to != Who::Host(host));
        })
    }

    /// Splits the hosts into groups that cannot reach each other. `client` is the group of the
    /// client. A host in no group is alone. Replaces an earlier partition.
    ///
    /// # Errors
    /// When a group names a host that does not exist, or nftables refuses.
    pub fn partition(&self, groups: &[&[usize]], client: usize) -> anyhow::Result<()> {
        let hosts = self.hosts();
        ensure!(client < groups.len(), "there is no group {client} for the client to be in");
        let mut group: Vec<_> = (0..=hosts).map(|n| groups.len() + n).collect();
        group[hosts] = client;
        for (number, members) in groups.iter().enumerate() {
            for &host in *members {
                ensure!(host < hosts, "the lab has no host {host}");
                group[host] = number;
            }
        }
        self.change(|faults| faults.groups = Some(group))
    }

    /// Loses this percentage of all datagrams at random, also those of the client. 0 ends the loss.
    ///
    /// # Errors
    /// When it is above 100 or nftables refuses.
    pub fn loss(&self, percent: u8) -> anyhow::Result<()> {
        ensure!(percent <= 100, "a loss of {percent} %");
        self.change(|faults| faults.loss = percent)
    }

    /// Loses this percentage of the datagrams between hosts. Those of the client pass.
    ///
    /// # Errors
    /// When it is above 100 or nftables refuses.
    pub fn host_loss(&self, percent: u8) -> anyhow::Result<()> {
        ensure!(percent <= 100, "a loss of {percent} %");
        self.change(|faults| faults.host_loss = percent)
    }

    /// Unplugs the cable of a host, so that it sees the loss of its carrier, unlike after
    /// [`Lab::cut`]. [`Lab::plug`] plugs it in again, [`Lab::heal`] does not.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn unplug(&self, host: usize) -> anyhow::Result<()> {
        self.enter(Who::Bridge, || Netlink::open()?.set_up(&Who::Host(host).port(), false))?
    }

    /// Plugs the cable of a host in again.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn plug(&self, host: usize) -> anyhow::Result<()> {
        self.enter(Who::Bridge, || Netlink::open()?.set_up(&Who::Host(host).port(), true))?
    }

    /// Ends all faults except unplugged cables.
    ///
    /// # Errors
    /// When nftables refuses.
    pub fn heal(&self) -> anyhow::Result<()> {
        self.change(|faults| *faults = Faults::default())
    }

    fn change(&self, change: impl FnOnce(&mut Faults)) -> anyhow::Result<()> {
        let mut faults = self.0.faults.lock().unwrap_or_else(PoisonError::into_inner);
        let mut next = faults.clone();
        change(&mut next);
        self.nft(&next.render(self.hosts()))?;
        *faults = next;
        Ok(())
    }

    /// Loads a ruleset into the bridge's namespace.
    fn nft(&self, rules: &str) -> anyhow::Result<()> {
        let mut command = self.command(Who::Bridge, "nft")?;
        command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        // This thread may be the parent, because it waits for the process right here.
        let mut child = command.spawn().context("cannot run nft: apt-get install nftables")?;
        let written = child.stdin.take().context("nft has no stdin")?.write_all(rules.as_bytes());
        let output = child.wait_with_output()?;
        if !output.status.success() {
            bail!("nft: {}\n{rules}", String::from_utf8_lossy(&output.stderr).trim());
        }
        written.context("cannot write to nft")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_faults_there_is_no_rule() {
        let rules = Faults::default().render(3);
        assert!(!rules.contains("drop"), "{rules}");
    }

    #[test]
    fn faults_add_up() {
        let faults = Faults {
            cut: [0].into(),
            daemon: [3].into(),
            deaf: [1].into(),
            one_way: [(Who::Host(2), Who::Client)].into(),
            loss: 7,
            ..Faults::default()
        };
        let rules = faults.render(3);
        for refused in [
            "\"p0\" . \"p2\"",
            "\"p2\" . \"p0\"",
            "\"p2\" . \"p1\"",
            "\"p2\" . \"pc\"",
            "\"pc\" . \"p1\"",
            "100 < 7",
            "oifname \"p3\" meta l4proto { tcp, udp } th dport 2200",
        ] {
            assert!(rules.contains(refused), "{refused} in {rules}");
        }
        for passed in ["\"p1\" . \"p2\"", "\"p1\" . \"pc\"", "\"pc\" . \"p2\""] {
            assert!(!rules.contains(passed), "{passed} in {rules}");
        }
    }

    #[test]
    fn a_partition_separates_groups_and_nothing_else() {
        let faults = Faults { groups: Some(vec![0, 1, 1, 0]), ..Faults::default() };
        let passes = |from, to| faults.passes(from, to, 3);
        assert!(passes(Who::Client, Who::Host(0)) && passes(Who::Host(1), Who::Host(2)));
        assert!(!passes(Who::Client, Who::Host(1)) && !passes(Who::Host(2), Who::Host(0)));
    }
}
