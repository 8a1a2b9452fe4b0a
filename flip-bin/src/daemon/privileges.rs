//! Switches to the user of the config, and drops the capabilities that the config does not need.
//! The daemon does this once at startup, before it starts any thread.
//!
//! A `PrivilegePlan` says what a config needs. Its `keep` is `None` if the daemon keeps everything.
//! Dropped privileges cannot be regained, so a later config that needs more only gets a hint.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::Path;

use anyhow::Context;
use flip_core::config::Config;
use flip_core::config::privileges::{Capability, PrivilegePlan};
use flip_core::status::PrivilegeStatus;
use flip_systems::internal::privileges::{self, Identity, ProcessPrivileges};
use rustix::fs::Mode;
use rustix::process::geteuid;

use crate::paths::{self, DaemonPaths};

/// The privileges that the daemon kept, and why.
pub struct RetainedPrivileges {
    pub status: PrivilegeStatus,
    /// The plan that the daemon applied at startup; `None` if it did not start as root.
    pub plan: Option<PrivilegePlan>,
}

impl RetainedPrivileges {
    /// Returns a hint if `config` needs privileges that the daemon gave up.
    pub fn missing_for(&self, config: &Config) -> Option<String> {
        self.plan.as_ref()?.describe_missing(&config.privilege_plan())
    }
}

/// Returns the plan that suffices for two configs of one server. The daemon passes the cluster's
/// config as `one`, whose user counts, and the file that it has yet to merge as `other`.
pub fn combine(one: PrivilegePlan, other: PrivilegePlan) -> PrivilegePlan {
    PrivilegePlan {
        user: one.user,
        // If either plan keeps everything (`None`), so does the result.
        keep: one.keep.zip(other.keep).map(|(one, other)| union(one, other)),
        // Of the kept capabilities, `vital` are those that the config certainly needs, and
        // `pass_on` those that child processes get.
        vital: union(one.vital, other.vital),
        pass_on: union(one.pass_on, other.pass_on),
        no_new_privileges: one.no_new_privileges && other.no_new_privileges,
        // `programs` tells the operator why the daemon runs external programs, so one reason is
        // enough.
        programs: one.programs.or(other.programs),
    }
}

fn union(one: Vec<Capability>, other: Vec<Capability>) -> Vec<Capability> {
    let all: BTreeSet<_> = one.into_iter().chain(other).collect();
    all.into_iter().collect()
}

/// Drops the privileges that `plan` does not keep, after making the state dir usable for the new
/// user.
pub fn drop_privileges(plan: PrivilegePlan, paths: &DaemonPaths) -> anyhow::Result<RetainedPrivileges> {
    let was_root = geteuid().is_root();
    let identity = prepare_state_dirs(&plan, paths)?;
    privileges::drop_privileges(&plan, identity.as_ref())?;
    let status = status(&plan, privileges::current_privileges()?);
    Ok(RetainedPrivileges { status, plan: was_root.then_some(plan) })
}

/// Creates the folders so that the daemon's new user can use them. Returns that user, if the plan
/// names one.
pub fn prepare_state_dirs(plan: &PrivilegePlan, paths: &DaemonPaths) -> anyhow::Result<Option<Identity>> {
    let identity = plan.user.as_deref().map(privileges::find_user).transpose()?;
    if geteuid().is_root() {
        // Other users may pass through the folder, but not list it.
        create_dir(&paths.state_dir, 0o711)?;
        // A daemon that keeps all its capabilities can use the directory whoever owns it.
        if plan.keep.is_some() {
            chown_server_dir(paths, identity.as_ref())?;
        }
    }
    Ok(identity)
}

fn create_dir(path: &Path, mode: u32) -> anyhow::Result<()> {
    let created = DirBuilder::new().recursive(true).mode(mode).create(path);
    created.with_context(|| {
        format!("cannot create the state dir {}; choose another directory with --state-dir", path.display())
    })
}

/// Returns the privileges of the daemon as `flip status` shows them.
fn status(plan: &PrivilegePlan, held: ProcessPrivileges) -> PrivilegeStatus {
    // The daemon keeps everything either because it runs external programs and the config sets no
    // limit, or because the config says so.
    let kept_everything = match (&plan.keep, &plan.programs) {
        (Some(_), _) => None,
        (None, Some(programs)) => {
            Some(format!("{programs}; to restrict privileges, set `user` or \"privileges\": \"least\""))
        }
        (None, None) => Some("the config sets \"privileges\": \"keep\"".to_owned()),
    };

    let ProcessPrivileges { user, capabilities, no_new_privileges } = held;
    PrivilegeStatus { kept_everything, user, capabilities, no_new_privileges }
}

/// Writes the privileges to the log.
pub fn log(status: &PrivilegeStatus) {
    let PrivilegeStatus { user, capabilities, no_new_privileges, kept_everything } = status;
    match kept_everything {
        // A process with at most four capabilities had hardly any to give up, so it only lists
        // them.
        Some(why) if capabilities.len() > 4 => tracing::info!(%user, "kept all privileges, because {why}"),
        _ => {
            tracing::info!(%user, capabilities = %capabilities.join(" "), no_new_privileges, "privileges kept")
        }
    }
}

/// Changes the owner of the server's directory to the daemon's new user. Without CAP_DAC_OVERRIDE,
/// not even root can use other users' files.
fn chown_server_dir(paths: &DaemonPaths, identity: Option<&Identity>) -> anyhow::Result<()> {
    let dir = &paths.server_dir;
    create_dir(dir, 0o700)?;

    let (uid, gid) = identity.map_or((0, 0), |identity| (identity.uid, identity.gid));
    // The directory for the API's read-only socket is created while this process is still root. An
    // error is ignored here, because binding the socket reports it later.
    let _ = paths::create_read_only_socket_dir(&paths.state_dir, uid, gid);

    let name = identity.map_or("root", |identity| &identity.name);
    chown_dir(dir, uid, gid)
        .with_context(|| format!("cannot chown the state dir {} to user {name}", dir.display()))?;

    if let Some(identity) = identity {
        check_dir_reachable(dir, identity)?;
    }
    Ok(())
}

/// Changes the owner of a directory and of its entries.
fn chown_dir(dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    // Change the entries first: until the new user owns the directory, that user cannot plant
    // anything in it.
    for entry in fs::read_dir(dir)? {
        chown_if_needed(&entry?.path(), uid, gid)?;
    }
    chown_if_needed(dir, uid, gid)
}

fn chown_if_needed(path: &Path, uid: u32, gid: u32) -> io::Result<()> {
    if path.symlink_metadata()?.uid() != uid {
        lchown(path, Some(uid), Some(gid))?;
    }
    Ok(())
}

/// Returns an error if `identity` cannot reach its folder.
fn check_dir_reachable(dir: &Path, identity: &Identity) -> anyhow::Result<()> {
    let dir = dir.canonicalize().with_context(|| format!("cannot find {}", dir.display()))?;
    for ancestor in dir.ancestors().skip(1) {
        let metadata = ancestor.metadata().with_context(|| format!("cannot stat {}", ancestor.display()))?;
        let needed = if metadata.uid() == identity.uid {
            Mode::XUSR
        } else if identity.is_in(metadata.gid()) {
            Mode::XGRP
        } else {
            Mode::XOTH
        };

        if metadata.mode() & needed.bits() == 0 {
            let user = &identity.name;
            let dir = dir.display();
            let ancestor = ancestor.display();
            anyhow::bail!(
                "user {user} cannot access the state dir {dir}: no search permission on {ancestor}; run \
                 `chmod a+x {ancestor}`, or choose another directory with --state-dir"
            );
        }
    }
    Ok(())
}
