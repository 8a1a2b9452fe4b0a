//! The fence: no packet reaches an address whose lease has expired, whatever happens to this daemon
//! or to the kernel's timers (rule R5 in `docs/internals/guarantees.md`).
//!
//! Once a lease has expired, another server may take the address. `AddressState` calls
//! `Fence::protect` before it adds an address under a lease and with each renewal, and
//! `Fence::unprotect` after it has removed the address.
//!
//! The kernel removes an address only some time after its lifetime has ended; on an idle machine,
//! much later. So an nftables table drops packets to and from such an address unless a *token*
//! exists. The token is an element of the set `live` with a timeout, and only a renewed lease
//! extends that timeout. The kernel checks that timeout when a packet arrives, without any timer.
//!
//! ```text
//!  held4, held6   the addresses that are here under a lease
//!  live           the token, until the first of their leases expires
//!
//!  packet or ARP request for an address in held, or packet from it, and live is empty ──► dropped
//! ```
//!
//! Neighbour solicitations for such an IPv6 address still arrive, but the advertisement is sent
//! from the address, and is dropped.
//!
//! One token serves all addresses, and expires with the earliest lease. That is enough in both
//! cases: a running daemon removes the item whose lease expires, and the token then follows the
//! next lease; a daemon that does not run renews no lease at all.
//!
//! "The table" is really two tables of the same name, one for IP and one for ARP (the module
//! `ruleset`). If another program deletes the table (`nft flush ruleset`), it is restored at once,
//! see [`watch`]. If the kernel refuses the table, the *guard* takes its place: a separate process
//! that deletes the addresses when the lease expires (the module `guard`).

#[cfg(feature = "ip")]
#[expect(unsafe_code, reason = "a forked process may do nothing but system calls")]
pub(crate) mod guard;
mod ruleset;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flip_core::Time;
use ipnet::IpNet;
use rustix::io::Errno;

use self::guard::GuardProcess;
use super::IpManager;
use super::address::{self, PROTOCOL};
use crate::linux::clock;
use crate::linux::netlink::encode_deletions;
use crate::linux::netlink_socket::{Subscription, ignore_errors};
use crate::linux::nftables::{self, NftFamily, NftTransaction, Nftables};

/// How much earlier than the lease the token expires, because the kernel counts timeouts in
/// jiffies.
const TOKEN_EXPIRY_MARGIN: Duration = Duration::from_millis(20);

/// A token is not renewed if that would extend it by less than this.
const MIN_TOKEN_RENEWAL_INTERVAL: Duration = Duration::from_millis(50);

/// How long to wait before another attempt after the kernel has refused the table.
const TABLE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The families of the two tables.
const FAMILIES: [NftFamily; 2] = [NftFamily::Inet, NftFamily::Arp];

/// Returns the name of the table of the daemon with this *mark*, the number that tells the daemons
/// of one host apart. The marks count up from `PROTOCOL`.
fn table_name(mark: u8) -> String {
    match mark - PROTOCOL {
        0 => "flip".to_owned(),
        sibling => format!("flip-{sibling}"),
    }
}

/// An address in the form that it has on a link, with the index of that link; zero if the link does
/// not exist yet.
pub(crate) type LinkAddress = (IpNet, u32);

/// An item that this daemon holds under a lease.
struct LeasedItem {
    expiry: Time,
    addresses: Vec<LinkAddress>,
}

/// The last refusal of the kernel to create the table.
struct TableFailure {
    /// The reason, for the operator.
    why: String,
    at: Time,
}

/// The addresses that this daemon holds under leases, and the table that protects them.
#[derive(Default)]
pub(crate) struct Fence {
    table: String,
    nftables: Option<Nftables>,
    items: BTreeMap<usize, LeasedItem>,
    /// The same items, ordered by the expiry of the lease.
    items_by_expiry: BTreeSet<(Time, usize)>,
    /// When the token expires; `None` if this run of the daemon has no table.
    token_expiry: Option<Time>,
    /// True until the kernel refuses the `fib` expression, with which the module `ruleset` limits
    /// the rules for incoming packets to local addresses.
    has_fib_expression: bool,
    /// Set while the table is missing because the kernel refuses it.
    last_failure: Option<TableFailure>,
    /// True once the task `watch` was started.
    is_watched: bool,
    /// Deletes the addresses at their expiry if there is no table. If this daemon dies, it deletes
    /// the addresses and the table.
    guard: Option<GuardProcess>,
    /// True if the guard does not know the current addresses.
    is_guard_stale: bool,
    /// The name of an empty set in the table, by which the guard recognises the table of this run.
    generation_set: String,
    /// True if the kernel supports the table. The code that chooses the length of leases reads
    /// this.
    is_supported: Arc<AtomicBool>,
}

impl Fence {
    pub(crate) fn new(mark: u8, is_supported: Arc<AtomicBool>) -> Self {
        Self {
            is_supported,
            table: table_name(mark),
            has_fib_expression: true,
            is_guard_stale: true,
            generation_set: format!("life{:x}", clock::now().as_nanos()),
            ..Self::default()
        }
    }

    /// Blocks the `leftovers` until they are removed: the addresses that the previous run left of
    /// items that need a lease. `is_needed` is true if such items may be taken later.
    pub(crate) fn start(&mut self, leftovers: Vec<(usize, Vec<LinkAddress>)>, is_needed: bool, mark: u8) {
        if !leftovers.is_empty() {
            // This run has no lease for the leftovers, so they get an expiry in the past.
            self.protect(leftovers, Time::ZERO);
        } else if is_needed || Path::new("/sys/module/nf_tables").exists() {
            // The check also deletes the table of the previous run. Any nftables request loads the
            // kernel module, so the check is skipped if no fence is needed and the module is not
            // loaded: there can be no old table then.
            self.check_support(mark);
        }

        if is_needed {
            // Fork now, rather than during a failover.
            self.update_guard();
        }
    }

    /// Protects the addresses of these items until their lease expires. Must be called before an
    /// address is added.
    pub(crate) fn protect(&mut self, items: Vec<(usize, Vec<LinkAddress>)>, expiry: Time) {
        let mut added = Vec::new();
        for (item, addresses) in items {
            match self.items.get_mut(&item) {
                Some(known) if known.addresses == addresses => {
                    self.items_by_expiry.remove(&(known.expiry, item));
                    known.expiry = expiry;
                }
                Some(_) | None => {
                    self.remove_item(item);
                    added.extend(addresses.iter().map(|(net, _)| net.addr()));
                    self.items.insert(item, LeasedItem { expiry, addresses });
                    self.is_guard_stale = true;
                }
            }
            self.items_by_expiry.insert((expiry, item));
        }

        self.sync_table(&added);
    }

    /// Releases items that have left, or that need no lease any more.
    pub(crate) fn unprotect(&mut self, items: &[usize]) {
        let mut has_changed = false;
        for item in items {
            has_changed |= self.remove_item(*item);
        }
        if !has_changed {
            return;
        }

        if !self.items.is_empty() {
            // An address that has moved to another server may stay in the table for a while,
            // because the rules only affect this host's own addresses.
            self.sync_table(&[]);
            return;
        }

        self.update_guard();
        let had_table = self.token_expiry.take().is_some();
        if had_table && let Err(error) = self.commit(Self::delete_table) {
            tracing::debug!(%error, table = self.table, "cannot change the nftables table");
        }
    }

    /// Makes the table and the guard match the leases: adds the addresses in `added`, and sets the
    /// token to expire with the earliest lease.
    fn sync_table(&mut self, added: &[IpAddr]) {
        let Some((expiry, _)) = self.items_by_expiry.first().copied() else { return };
        let now = clock::now();
        // The kernel refused the table recently. Until the next attempt, only the guard enforces
        // the leases.
        if self.last_failure.as_ref().is_some_and(|failure| now.since(failure.at) < TABLE_RETRY_INTERVAL) {
            self.update_guard();
            return;
        }
        // A small extension is not worth a system call. A token that would outlast the lease is
        // always replaced.
        let is_token_recent = self
            .token_expiry
            .is_some_and(|until| until <= expiry && expiry.since(until) < MIN_TOKEN_RENEWAL_INTERVAL);
        if added.is_empty() && is_token_recent {
            return;
        }

        match self.renew_or_create_table(added, expiry, now) {
            Ok(()) => {
                if self.last_failure.take().is_some() {
                    tracing::info!("nftables fencing of leased addresses is now active");
                }
                self.token_expiry = Some(expiry);
                self.is_supported.store(true, Ordering::Relaxed);
            }
            Err(error) => self.record_failure(&error, now),
        }
        self.update_guard();

        // The token's timeout is relative. If this process was stopped between reading the clock
        // and the system call, the token would outlast the lease, so it is written once more.
        if clock::now().since(now) > TOKEN_EXPIRY_MARGIN && self.token_expiry.is_some() {
            let has_token = true;
            let _ = self.renew_token(&[], expiry, has_token);
            self.token_expiry = Some(expiry);
        }
    }

    /// Renews the token in the existing table. If there is none, or that fails, builds a new one.
    fn renew_or_create_table(&mut self, added: &[IpAddr], expiry: Time, now: Time) -> io::Result<()> {
        if let Some(until) = self.token_expiry {
            // Deleting a token that has expired fails the transaction. Only the kernel knows for
            // certain whether the token has expired, so if the first guess fails, the opposite is
            // tried too.
            let has_token = until > now + TOKEN_EXPIRY_MARGIN;
            if self.renew_token(added, expiry, has_token).is_ok()
                || self.renew_token(added, expiry, !has_token).is_ok()
            {
                return Ok(());
            }
        }
        self.create_table(expiry)
    }

    fn record_failure(&mut self, error: &io::Error, now: Time) {
        let why = explain_error(error);
        if self.last_failure.is_none() {
            tracing::warn!(
                "cannot fence leased addresses with nftables: {why}; the flip-guard process will delete the \
                 addresses if this daemon is killed or stopped"
            );
        }

        self.token_expiry = None;
        self.last_failure = Some(TableFailure { why, at: now });
        self.is_supported.store(false, Ordering::Relaxed);
    }

    /// Starts the guard if necessary, and gives it the addresses and the earliest expiry of a
    /// lease.
    fn update_guard(&mut self) {
        self.ensure_guard();

        let expiry =
            self.items_by_expiry.first().map_or(Time::ZERO, |(expiry, _)| *expiry - TOKEN_EXPIRY_MARGIN);
        if !self.is_guard_stale {
            if let Some(guard) = &mut self.guard {
                guard.set_deadline(expiry);
            }
            return;
        }

        self.is_guard_stale = false;
        let requests =
            encode_deletions(self.addresses().map(|(net, index)| address::delete_request(*net, *index)));
        if let Some(guard) = &mut self.guard
            && !guard.schedule(expiry, &requests)
        {
            let addresses = self.addresses().count();
            tracing::warn!(addresses, "too many addresses for the guard process");
        }
    }

    /// Starts a guard, unless one is running that knows whether there is a table.
    fn ensure_guard(&mut self) {
        let has_fence = self.last_failure.is_none();
        if self.guard.as_ref().is_some_and(|guard| guard.has_fence() == has_fence && guard.is_running()) {
            return;
        }

        // The guard gets the ready-made requests that delete the table if this daemon dies.
        let fence = if has_fence { self.own_table_deletions() } else { Vec::new() };
        self.guard = match GuardProcess::start(&fence) {
            Ok(guard) => Some(guard),
            Err(error) => {
                tracing::warn!(%error, "cannot start the guard process");
                None
            }
        };
        self.is_guard_stale = true;
    }

    /// Describes, for the operator, the mechanism that removes the addresses of a daemon that does
    /// not run; `None` if no lease is needed.
    pub(crate) fn describe(&self) -> Option<String> {
        if self.items.is_empty() {
            return None;
        }
        let Some(TableFailure { why, .. }) = &self.last_failure else { return Some("nftables".to_owned()) };

        if self.guard.is_some() {
            Some(format!("a separate process (flip-guard): {why}"))
        } else {
            Some(format!("address lifetimes only; expiry may be delayed on an idle host: {why}"))
        }
    }

    /// Finds out whether the kernel supports the table, by deleting that of the previous run.
    pub(crate) fn check_support(&self, mark: u8) {
        if self.token_expiry.is_none() && self.last_failure.is_none() {
            let is_supported = delete_tables(std::iter::once(mark)).is_ok();
            self.is_supported.store(is_supported, Ordering::Relaxed);
        }
    }

    /// Returns true the first time that it is called while a table exists. The caller then has to
    /// start the task `watch`.
    pub(crate) fn claim_watch_task(&mut self) -> bool {
        if self.token_expiry.is_none() || self.is_watched {
            return false;
        }
        self.is_watched = true;
        true
    }

    pub(crate) fn protected_items(&self) -> impl Iterator<Item = usize> + '_ {
        self.items.keys().copied()
    }

    fn addresses(&self) -> impl Iterator<Item = &LinkAddress> {
        self.items.values().flat_map(|item| &item.addresses)
    }

    /// Returns whether the item was protected.
    fn remove_item(&mut self, item: usize) -> bool {
        let Some(known) = self.items.remove(&item) else { return false };
        self.is_guard_stale = true;
        self.items_by_expiry.remove(&(known.expiry, item))
    }

    /// Subscribes to the changes that other programs make.
    fn subscribe(&mut self) -> io::Result<Subscription> {
        let subscription = nftables::subscribe(self.nftables.as_ref())?;
        // The table may have been deleted before this started to listen.
        self.rebuild_table();
        Ok(subscription)
    }

    /// Restores the table if another program has deleted from it. `None` stands for notifications
    /// that were lost.
    fn handle_notifications(&mut self, notifications: Option<&[u8]>) {
        let is_damaged = match notifications {
            Some(notifications) => self
                .nftables
                .as_ref()
                .is_some_and(|own| own.is_deletion_by_other_socket(notifications, &self.table)),
            None => self.token_expiry.is_some() && !self.table_exists(),
        };

        if is_damaged {
            tracing::info!(
                table = self.table,
                "another program changed the nftables fencing rules: restoring them"
            );
            self.rebuild_table();
        }
    }

    /// Restores the table after another program deleted a part of it.
    fn rebuild_table(&mut self) {
        // Without a `token_expiry`, `sync_table` builds the table anew.
        if self.token_expiry.take().is_some() {
            self.sync_table(&[]);
        }
    }

    fn commit(&mut self, fill: impl FnOnce(&Self, &mut NftTransaction)) -> io::Result<()> {
        if self.nftables.is_none() {
            self.nftables = Some(Nftables::open()?);
        }

        let mut transaction = NftTransaction::new();
        fill(self, &mut transaction);
        self.nftables.as_mut().map_or(Ok(()), |nftables| nftables.commit(transaction))
    }

    /// Returns whether the table exists; true also if the query fails.
    fn table_exists(&mut self) -> bool {
        let Some(nftables) = &mut self.nftables else { return false };
        FAMILIES.iter().all(|family| nftables.has_table(*family, &self.table).unwrap_or(true))
    }
}

/// Deletes the tables of these daemons, if they exist.
///
/// # Errors
/// The kernel's: EOPNOTSUPP and similar ones if it has no nftables.
pub(crate) fn delete_tables(marks: impl Iterator<Item = u8>) -> io::Result<()> {
    let mut nftables = Nftables::open()?;
    for table in marks.map(table_name) {
        for family in FAMILIES {
            let mut transaction = NftTransaction::new();
            transaction.delete_table(family, &table);
            nftables.commit(transaction).or_else(ignore_errors(&[libc::ENOENT]))?;
        }
    }
    Ok(())
}

/// Checks whether this kernel supports the fence, as far as possible without creating one.
///
/// # Errors
/// The reason why it does not, as a message for the operator.
pub fn can_fence() -> Result<(), String> {
    // No daemon has this mark, so the request tests nftables without deleting anything.
    delete_tables(std::iter::once(u8::MAX)).map_err(|error| explain_error(&error))
}

/// Explains the kernel's refusal.
fn explain_error(error: &io::Error) -> String {
    match Errno::from_io_error(error) {
        Some(Errno::PERM) => "CAP_NET_ADMIN is missing".to_owned(),
        Some(Errno::PROTONOSUPPORT | Errno::OPNOTSUPP | Errno::NOENT | Errno::INVAL) => {
            format!("nftables support in this kernel is missing or incomplete (modprobe nf_tables): {error}")
        }
        Some(_) | None => error.to_string(),
    }
}

/// Restores the table whenever another program deletes it, until the manager is dropped. May be
/// aborted at any time.
pub(crate) async fn watch(manager: Weak<IpManager>) {
    loop {
        let subscribed = match manager.upgrade() {
            Some(manager) => manager.lock().fence.subscribe(),
            None => return,
        };
        let mut subscription = match subscribed {
            Ok(subscription) => subscription,
            Err(error) => {
                tracing::warn!(%error, "cannot watch for nftables changes");
                return;
            }
        };

        loop {
            let notifications = subscription.receive().await.ok();
            let Some(manager) = manager.upgrade() else { return };
            manager.lock().fence.handle_notifications(notifications);
            if notifications.is_none() {
                // A part of the table may be missing. It is built again with the next socket.
                break;
            }
        }
    }
}
