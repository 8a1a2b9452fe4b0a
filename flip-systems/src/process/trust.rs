//! Refuses scripts and programs that other users may change. A process with special privileges must
//! not run them, because their authors would gain these privileges.
//!
//! `refusal` is called before a program is started or a script is loaded. It checks the file and
//! every directory above the file. Each must belong to a trusted user, and must not be writable by
//! everybody or by an untrusted group (except for a sticky directory, such as `/tmp`). The trusted
//! users are root, the user of this process, the owner of the config, and the owners of flip's own
//! executable and its directories.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use flip_core::hint::shell_path;
use rustix::fs::StatVfsMountFlags;
use rustix::process::{getegid, geteuid};
use rustix::thread::capabilities;

/// The UID of the config's owner, who is trusted because the config decides which programs run.
/// Before a config was read, this is a number that no user has.
static CONFIG_OWNER: AtomicU32 = AtomicU32::new(u32::MAX);
/// The owner that the kernel reports for files whose UID is not mapped in this user namespace.
const OVERFLOW_UID: u32 = 65_534;

/// Allows the owner of the config to change scripts and programs.
pub(crate) fn trust_owner_of(config: &Path) {
    if let Ok(metadata) = std::fs::metadata(config) {
        CONFIG_OWNER.store(metadata.uid(), Ordering::Relaxed);
    }
}

/// Returns why this process does not run a file, with the command that fixes it; `None` if it may
/// run it.
#[must_use]
pub fn refusal(file: &Path) -> Option<String> {
    if is_privileged() { describe_untrusted_writer(file) } else { None }
}

/// Like [`refusal`], regardless of this process's privileges.
fn describe_untrusted_writer(file: &Path) -> Option<String> {
    // A missing file is reported elsewhere.
    let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty())?;
    let folder = std::fs::canonicalize(parent).ok()?;
    let file = std::fs::canonicalize(file).ok()?;

    let trusted = TrustedWriters::of_this_process();
    // `file` is now the target of any symbolic link, and `folder` is the directory that contains
    // the link. Both are checked, because replacing the link is as good as replacing its target.
    let mut paths = file.ancestors().chain(folder.ancestors());
    let (culprit, command) = paths.find_map(|path| Some((path, fix_for_path(path, &trusted)?)))?;

    let what = if culprit == file { "the file".to_owned() } else { culprit.display().to_string() };
    let file = file.display();
    Some(format!(
        "refusing to run {file} with elevated privileges: other users can modify {what}; run: {command}"
    ))
}

/// Returns the command that removes write access of others from one file or directory, if they have
/// it.
fn fix_for_path(path: &Path, trusted: &TrustedWriters) -> Option<String> {
    let metadata = std::fs::metadata(path).ok()?;
    let permissions = PathPermissions {
        owner: metadata.uid(),
        group: metadata.gid(),
        mode: metadata.mode(),
        is_dir: metadata.is_dir(),
    };

    let command = fix_for_permissions(path, permissions, trusted)?;
    if is_kubernetes_volume(path) { None } else { Some(command) }
}

/// Returns whether a directory is a ConfigMap or a Secret. These have mode 0777, but only the
/// kubelet reaches them for writing. A read-only mount alone proves nothing: systemd makes one of
/// the whole disk.
fn is_kubernetes_volume(dir: &Path) -> bool {
    let is_read_only =
        rustix::fs::statvfs(dir).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY));
    let has_kubelet_link =
        dir.join("..data").symlink_metadata().is_ok_and(|link| link.is_symlink() && link.uid() == 0);
    is_read_only && has_kubelet_link
}

/// Returns the command that removes write access of others, if they have it.
fn fix_for_permissions(
    path: &Path,
    permissions: PathPermissions,
    trusted: &TrustedWriters,
) -> Option<String> {
    let shown = shell_path(path);
    if !trusted.owners.contains(&permissions.owner) {
        return Some(format!("chown root {shown}"));
    }

    // In a sticky directory, users can change only their own files.
    let is_sticky = permissions.is_dir && permissions.mode & 0o1000 != 0;
    let by_group = permissions.mode & 0o020 != 0 && !trusted.groups.contains(&permissions.group);
    let by_all = permissions.mode & 0o002 != 0;
    let is_writable = !is_sticky && (by_group || by_all);
    is_writable.then(|| format!("chmod go-w {shown}"))
}

/// The relevant properties of a file or directory.
#[derive(Clone, Copy)]
struct PathPermissions {
    owner: u32,
    group: u32,
    mode: u32,
    is_dir: bool,
}

/// The users and groups that may change scripts and programs.
struct TrustedWriters {
    owners: Vec<u32>,
    groups: [u32; 2],
}

impl TrustedWriters {
    fn of_this_process() -> Self {
        let mut owners = vec![0, geteuid().as_raw(), CONFIG_OWNER.load(Ordering::Relaxed)];
        owners.extend(owners_of_own_executable());
        // In a container with a partial UID map, files of unmapped users, such as the host's root,
        // appear with this owner.
        if !has_full_uid_map() {
            owners.push(OVERFLOW_UID);
        }
        Self { owners, groups: [0, getegid().as_raw()] }
    }
}

/// Returns the owners of the running program and of the directories above it. They could replace
/// it, so they have its privileges already: a program that was built in a home directory and
/// started with `sudo` runs the scripts next to it.
fn owners_of_own_executable() -> &'static [u32] {
    static OWNERS: OnceLock<Vec<u32>> = OnceLock::new();
    OWNERS.get_or_init(|| {
        let program = std::env::current_exe().unwrap_or_default();
        program.ancestors().filter_map(|path| Some(std::fs::metadata(path).ok()?.uid())).collect()
    })
}

fn is_privileged() -> bool {
    geteuid().is_root() || capabilities(None).is_ok_and(|has| !has.effective.is_empty())
}

/// Returns whether all UIDs are mapped in this user namespace; in some containers they are not.
fn has_full_uid_map() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    map.split_whitespace().last().is_none_or(|count| count == "4294967295")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    #[ignore = "system"]
    fn who_may_write() {
        let trusted = TrustedWriters { owners: vec![0, 7], groups: [0, 7] };
        let command = |owner, group, mode, is_folder| {
            fix_for_permissions(
                Path::new("/x"),
                PathPermissions { owner, group, mode, is_dir: is_folder },
                &trusted,
            )
        };
        let table = [
            ((0, 0, 0o755, false), None),
            ((7, 50, 0o755, false), None),
            ((0, 7, 0o775, false), None),
            ((8, 0, 0o755, false), Some("chown root /x")),
            ((0, 50, 0o775, false), Some("chmod go-w /x")),
            ((0, 0, 0o757, false), Some("chmod go-w /x")),
            ((0, 0, 0o777, true), Some("chmod go-w /x")),
            ((0, 0, 0o1777, true), None),
            ((8, 0, 0o1755, true), Some("chown root /x")),
        ];
        for ((owner, group, mode, is_folder), expected) in table {
            assert_eq!(
                command(owner, group, mode, is_folder).as_deref(),
                expected,
                "{owner} {group} {mode:o}"
            );
        }
    }

    #[test]
    fn the_file_and_every_folder_above_it_count() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("inner");
        let file = inner.join("job.sh");
        std::fs::create_dir(&inner).unwrap();
        std::fs::write(&file, "#!/bin/sh\n").unwrap();
        let mode = |path: &Path, mode| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        mode(&inner, 0o755);
        mode(&file, 0o755);
        assert_eq!(describe_untrusted_writer(&file), None);
        mode(&file, 0o757);
        let text = describe_untrusted_writer(&file).unwrap();
        assert!(
            text.contains("modify the file; run: chmod go-w /") && text.ends_with("/inner/job.sh"),
            "{text}"
        );
        mode(&file, 0o755);
        mode(&inner, 0o777);
        let text = describe_untrusted_writer(&file).unwrap();
        assert!(text.ends_with("/inner"), "{text}");
        assert_eq!(describe_untrusted_writer(&inner.join("none")), None);
    }
}
