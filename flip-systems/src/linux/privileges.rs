//! Drops the privileges of root that the daemon does not need.
//!
//! The config determines what is kept (`flip_core::config::privileges`). In Linux, users and
//! capabilities belong to a thread, so this must happen before any other thread is started. Threads
//! and processes that are started afterwards inherit only the privileges that were kept.

use std::ffi::{CString, OsString};
use std::fmt;
use std::io;

use flip_core::config::Capability;
use flip_core::config::privileges::PrivilegePlan;
use nix::unistd::{Gid, Uid, User, getgrouplist};
use rustix::process::geteuid;
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, capability_is_in_bounding_set, clear_ambient_capability_set,
    configure_capability_in_ambient_set, no_new_privs, remove_capability_from_bounding_set, set_capabilities,
    set_keep_capabilities, set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};

use flip_runtime::os::describe_os_error;

/// A user of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Its name, or its number if it has none.
    pub name: String,
    /// Its number.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// All groups to which it belongs.
    groups: Vec<u32>,
}

impl Identity {
    /// Returns whether it is a member of this group.
    #[must_use]
    pub fn is_in(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }
}

/// The privileges of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessPrivileges {
    /// The user as which it runs: a name, or a number without one.
    pub user: String,
    /// Its capabilities, by the names of capabilities(7).
    pub capabilities: Vec<String>,
    /// True if programs that it starts cannot gain more.
    pub no_new_privileges: bool,
}

/// The reason why privileges could not be dropped. The process may have lost some of them.
#[derive(Debug)]
pub enum Error {
    /// There is no such user on this host. Nothing was changed.
    NoUser(String),
    /// This process may not become another user. Nothing was changed.
    NotAllowed(String),
    /// Other threads are running, and would keep all privileges. Nothing was changed.
    Threads(usize),
    /// The kernel, or reading the list of users, failed in another way.
    Kernel {
        /// The attempted action, to be read after "cannot".
        doing: &'static str,
        /// The error.
        source: io::Error,
    },
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoUser(name) => write!(
                f,
                "user `{name}` does not exist: create it (useradd --system {name}), or remove `user` from \
                 the config"
            ),
            Self::NotAllowed(name) => write!(
                f,
                "cannot switch to user `{name}`: start flip as root, or as `{name}` with the required \
                 capabilities; alternatively, remove `user` from the config"
            ),
            Self::Threads(count) => write!(f, "cannot drop privileges: {count} threads are already running"),
            Self::Kernel { doing, source: _ } => write!(f, "cannot {doing}"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Kernel { source, .. } => Some(source),
            Self::NoUser(_) | Self::NotAllowed(_) | Self::Threads(_) => None,
        }
    }
}

/// Returns the conversion of a system call's error, for `map_err`.
fn kernel_error<E: Into<io::Error>>(doing: &'static str) -> impl Fn(E) -> Error {
    move |error| Error::Kernel { doing, source: error.into() }
}

/// Finds a user by name or number. A number without a user is accepted, and its group gets the same
/// number.
///
/// # Errors
/// When no user has this name, or the list of users cannot be read.
pub fn find_user(user: &str) -> Result<Identity, Error> {
    let number = user.parse::<u32>().ok();
    let found = match number {
        Some(uid) => User::from_uid(Uid::from_raw(uid)),
        None => User::from_name(user),
    };
    let Some(found) = found.map_err(kernel_error("read the user database"))? else {
        let uid = number.ok_or_else(|| Error::NoUser(user.to_owned()))?;
        return Ok(Identity { name: user.to_owned(), uid, gid: uid, groups: Vec::new() });
    };

    let name = CString::new(found.name.clone()).map_err(|_| Error::NoUser(user.to_owned()))?;
    let groups = getgrouplist(&name, found.gid).map_err(kernel_error("read the user database"))?;
    let groups = groups.into_iter().map(Gid::as_raw).collect();
    Ok(Identity { name: found.name, uid: found.uid.as_raw(), gid: found.gid.as_raw(), groups })
}

/// Becomes a user, with all groups and without any privileges of the present one. Only for
/// processes with one thread.
///
/// # Errors
/// When this process may not do that.
pub fn become_user(identity: &Identity) -> std::io::Result<()> {
    // The user is changed last, because that ends the right to change the groups.
    let groups: Vec<_> = identity.groups.iter().map(|gid| rustix::fs::Gid::from_raw(*gid)).collect();
    set_thread_groups(&groups)?;
    let gid = rustix::fs::Gid::from_raw(identity.gid);
    set_thread_res_gid(gid, gid, gid)?;
    let uid = rustix::fs::Uid::from_raw(identity.uid);
    Ok(set_thread_res_uid(uid, uid, uid)?)
}

/// Returns the variables that describe a user to its programs, as service managers set them.
#[must_use]
pub fn environment(identity: &Identity) -> Vec<(&'static str, OsString)> {
    let mut variables =
        vec![("USER", identity.name.clone().into()), ("LOGNAME", identity.name.clone().into())];
    if let Ok(Some(user)) = User::from_uid(Uid::from_raw(identity.uid)) {
        variables.extend([("HOME", user.dir.into()), ("SHELL", user.shell.into())]);
    }
    variables
}

/// Switches to `identity`, if one is given, and keeps only the capabilities of this process that
/// `plan` names.
///
/// # Errors
/// When the process may not switch to that user, or the kernel refuses something.
pub fn drop_privileges(plan: &PrivilegePlan, identity: Option<&Identity>) -> Result<(), Error> {
    // A plan without a list keeps all privileges.
    let Some(wanted) = &plan.keep else { return Ok(()) };
    let threads = std::fs::read_dir("/proc/self/task").map_or(1, Iterator::count);
    if threads > 1 {
        return Err(Error::Threads(threads));
    }

    let current = capabilities(None).map_err(kernel_error("read the capabilities of this process"))?;
    let new_user = identity.filter(|identity| identity.uid != geteuid().as_raw());
    if let Some(identity) = new_user
        && !current.effective.contains(CapabilitySet::SETUID | CapabilitySet::SETGID)
    {
        return Err(Error::NotAllowed(identity.name.clone()));
    }

    let keep = capability_set(wanted) & current.permitted;
    // The bounding set also limits programs that are started as root later. Reducing it needs
    // CAP_SETPCAP, so a process without that capability leaves the set as it is.
    if current.effective.contains(CapabilitySet::SETPCAP) {
        reduce_bounding_set(keep)?;
    }

    if let Some(identity) = new_user {
        let doing = "become another user";
        // Without this flag, the kernel clears all capabilities when root becomes another user.
        set_keep_capabilities(true).map_err(kernel_error(doing))?;
        become_user(identity).map_err(kernel_error(doing))?;
        set_keep_capabilities(false).map_err(kernel_error(doing))?;
    }

    // Programs that the daemon starts get the capabilities in `pass_on`, through the ambient set.
    // The kernel allows a capability there only if it is also permitted and inheritable.
    let pass_on = capability_set(&plan.pass_on) & keep;
    let sets = CapabilitySets { effective: keep, permitted: keep, inheritable: pass_on };
    set_capabilities(None, sets).map_err(kernel_error("drop capabilities"))?;
    clear_ambient_capability_set().map_err(kernel_error("drop capabilities"))?;
    for capability in pass_on {
        configure_capability_in_ambient_set(capability, true)
            .map_err(kernel_error("set ambient capabilities for hooks"))?;
    }

    if plan.no_new_privileges {
        set_no_new_privs(true).map_err(kernel_error("set no_new_privs"))?;
    }
    Ok(())
}

fn reduce_bounding_set(keep: CapabilitySet) -> Result<(), Error> {
    for capability in CapabilitySet::all().difference(keep) {
        if capability_is_in_bounding_set(capability).unwrap_or(false) {
            remove_capability_from_bounding_set(capability)
                .map_err(kernel_error("reduce the capability bounding set"))?;
        }
    }
    Ok(())
}

/// Returns the privileges of this thread according to the kernel.
///
/// # Errors
/// When the kernel does not answer.
pub fn current_privileges() -> Result<ProcessPrivileges, Error> {
    let current = capabilities(None).map_err(kernel_error("read the capabilities of this process"))?;
    let uid = geteuid().as_raw();
    // An unreadable list of users must not keep the daemon from running.
    let name = User::from_uid(Uid::from_raw(uid)).ok().flatten().map(|user| user.name);
    Ok(ProcessPrivileges {
        user: name.unwrap_or_else(|| uid.to_string()),
        capabilities: current.effective.iter_names().map(|(name, _)| format!("CAP_{name}")).collect(),
        no_new_privileges: no_new_privs().map_err(kernel_error("read the privileges of this process"))?,
    })
}

/// Returns why a file that the config names could not be read. Without its capabilities, root may
/// read no more than other users, which surprises an operator who can read the file as root.
#[must_use]
pub fn why_unreadable(error: &io::Error) -> String {
    let why = describe_os_error(error);
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    if is_denied && geteuid().is_root() && !may_read_all_files() {
        return format!(
            "{why}: flip cannot read other users' files because it dropped the required capability at \
             startup; restart flip, or make root the owner of the file"
        );
    }
    why
}

fn may_read_all_files() -> bool {
    let either = CapabilitySet::DAC_READ_SEARCH | CapabilitySet::DAC_OVERRIDE;
    capabilities(None).is_ok_and(|current| current.effective.intersects(either))
}

fn capability_set(capabilities: &[Capability]) -> CapabilitySet {
    let flags = capabilities.iter().map(|capability| match capability {
        Capability::NetAdmin => CapabilitySet::NET_ADMIN,
        Capability::NetRaw => CapabilitySet::NET_RAW,
        Capability::NetBindService => CapabilitySet::NET_BIND_SERVICE,
        Capability::SysNice => CapabilitySet::SYS_NICE,
        Capability::DacReadSearch => CapabilitySet::DAC_READ_SEARCH,
    });
    flags.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_by_name_and_number() {
        let root = find_user("root").unwrap();
        assert_eq!((root.uid, root.gid), (0, 0));
        assert!(root.groups.contains(&0), "{root:?}");
        assert_eq!(find_user("0").unwrap(), root);
        let stranger = find_user("3999999999").unwrap();
        assert_eq!((stranger.uid, stranger.gid, stranger.groups.len()), (3_999_999_999, 3_999_999_999, 0));
        let error = find_user("no.such.user").unwrap_err().to_string();
        assert!(error.contains("no.such.user") && error.contains("useradd"), "{error}");
    }

    #[test]
    fn other_threads_prevent_dropping_privileges() {
        // The test harness is another thread.
        let other = std::thread::spawn(std::thread::park);
        let plan = PrivilegePlan {
            user: None,
            keep: Some(Vec::new()),
            vital: Vec::new(),
            pass_on: Vec::new(),
            no_new_privileges: true,
            programs: None,
        };
        let error = drop_privileges(&plan, None).unwrap_err();
        assert!(matches!(error, Error::Threads(2..)), "{error}");
        other.thread().unpark();
        other.join().unwrap();
    }
}
