//! Turns hosts of a lab into whole machines: each has systemd as its first process, and a root file
//! system of its own.
//!
//! The root is a layer over that of this host, so nothing remains that a machine installs or
//! writes. If [`ROOT`] names a folder with a clean Debian, the layer is over that one.

use std::io::{ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::process::Signal;

use crate::lab::{Lab, Process, Who};
use crate::until::until;

/// The variable that names a folder with the root of another system. This command makes one:
/// `mmdebstrap --variant=minbase --include=systemd,iproute2,man-db bookworm FOLDER`
pub const ROOT: &str = "FLIP_MACHINE_ROOT";

/// Mounts the root, and becomes systemd. `/mnt` is the disk, `$0` the name of the host, `$1` the
/// root below the layer, and `$2` the folder for `/shared`, if any.
const BOOT: &str = r#"
set -e
mount --make-rprivate /
mkdir -p /mnt/upper /mnt/work /mnt/root
mount -t overlay -o "lowerdir=$1,upperdir=/mnt/upper,workdir=/mnt/work" overlay /mnt/root
cd /mnt/root
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero full random urandom tty; do
    touch dev/$device
    mount --bind /dev/$device dev/$device
done
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
mount -t tmpfs tmpfs dev/shm
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=1777 tmpfs tmp
for folder in etc/systemd/system etc/flip var/lib/flip; do
    mkdir -p $folder /mnt/own/$folder
    mount --bind /mnt/own/$folder $folder
done
if [ -n "$2" ]; then
    mkdir -p shared
    mount --bind "$2" shared
fi
hostname "$0"
echo "$0" > etc/hostname
# Without one this would be a first boot, which enables everything that is installed.
[ -e /mnt/upper/etc/machine-id ] || tr -d - < /proc/sys/kernel/random/uuid > etc/machine-id
mkdir -p old
pivot_root . old
umount -l old
# On a real host, systemd does this itself.
mount --make-rshared /
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin container=flip /lib/systemd/systemd --system --unit=multi-user.target
"#;

/// The limit of a boot and of each command: far longer than they take.
const LIMIT: Duration = Duration::from_secs(60);

/// A running machine. It loses its power when this is dropped.
pub struct Machine {
    process: Process,
    init: u32,
    _cgroup: Option<Cgroup>,
    _disk: Disk,
}

/// The disk of a machine. It is kept in memory for as long as a clone exists, so a machine can boot
/// from it again. Unlike a real disk, it also keeps data that was never synced.
#[derive(Clone)]
pub struct Disk {
    /// Its mount namespace has the disk as `/mnt`.
    keeper: Arc<Process>,
}

impl Disk {
    /// Returns an empty disk.
    ///
    /// # Errors
    /// When it cannot be mounted.
    pub fn new(lab: &Lab) -> anyhow::Result<Self> {
        let mut command = lab.command(Who::Bridge, "unshare")?;
        let mount = "mount -t tmpfs -o mode=755 tmpfs /mnt && echo && exec sleep infinity";
        command.args(["--mount", "sh", "-c", mount]).stdin(Stdio::null()).stdout(Stdio::piped());

        let mut keeper = lab.spawn(command)?;
        let mut said = keeper.child().stdout.take().context("it was asked for")?;
        said.read_exact(&mut [0]).context("cannot mount a disk")?;
        Ok(Self { keeper: Arc::new(keeper) })
    }
}

/// The root of a machine's cgroups. Without it, units of one name on all machines are one cgroup.
struct Cgroup(PathBuf);

impl Cgroup {
    /// Returns none if this host has no cgroup2 that it may write to.
    fn create() -> Option<Self> {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let mounts = std::fs::read_to_string("/proc/mounts").ok()?;
        let root = mounts.lines().find(|line| line.contains(" cgroup2 "))?.split(' ').nth(1)?;

        let name = format!("flip-machine-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let path = Path::new(root).join(name);
        std::fs::create_dir(&path).ok()?;
        Some(Self(path))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // It is busy until the last process of the machine has exited.
        let end = Instant::now() + LIMIT;
        while self.0.exists() && Instant::now() < end {
            let _ = Command::new("find").arg(&self.0).args(["-type", "d", "-delete"]).output();
        }
    }
}

impl Machine {
    /// Boots a host of a lab.
    ///
    /// # Errors
    /// When it does not start.
    pub fn boot(lab: &Lab, host: usize, name: &str) -> anyhow::Result<Self> {
        Self::boot_from(lab, host, name, &Disk::new(lab)?, None)
    }

    /// Like [`Machine::boot`], from this disk, and with a folder of this host as `/shared`.
    ///
    /// # Errors
    /// When it does not start.
    pub fn boot_from(
        lab: &Lab,
        host: usize,
        name: &str,
        disk: &Disk,
        shared: Option<&Path>,
    ) -> anyhow::Result<Self> {
        let cgroup = Cgroup::create();
        let members = cgroup.as_ref().map_or("/dev/null".into(), |cgroup| cgroup.0.join("cgroup.procs"));

        let root = std::env::var(ROOT).unwrap_or_else(|_| "/".to_owned());
        let mut command = lab.command(Who::Host(host), "sh")?;
        command.args(["-c", r#"echo $$ >"$0"; exec "$@""#]).arg(members);
        command.args(["nsenter", "--mount", "--target", &disk.keeper.pid().to_string(), "unshare"]);
        command.args(["--mount", "--pid", "--uts", "--ipc", "--cgroup", "--fork", "--kill-child"]);
        command.args(["sh", "-c", BOOT, name, &root]).args(shared);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let process = lab.spawn(command)?;
        let mut init = None;
        until(
            "the machine has a first process",
            LIMIT,
            || name.to_owned(),
            || {
                init = only_child(&process);
                init.is_some()
            },
        );
        let init = init.context("it has just been there")?;
        let machine = Self { process, init, _cgroup: cgroup, _disk: disk.clone() };
        let is_up = || {
            let state = machine.run("systemctl is-system-running").map(|out| text(&out));
            state.is_ok_and(|state| ["running", "degraded"].contains(&state.trim()))
        };
        until("the machine has booted", LIMIT, || name.to_owned(), is_up);
        Ok(machine)
    }

    /// Returns the number of its first process, whose namespaces `nsenter` can enter.
    #[must_use]
    pub const fn init(&self) -> u32 {
        self.init
    }

    /// Returns false once the machine has shut itself down.
    #[must_use]
    pub fn is_on(&self) -> bool {
        only_child(&self.process) == Some(self.init)
    }

    /// Runs lines of a shell as root, as a user would type them.
    ///
    /// # Errors
    /// When the machine is off.
    pub fn run(&self, lines: &str) -> anyhow::Result<Output> {
        let mut command = self.enter()?;
        // The user is root already, and a small system has no sudo.
        command.args(["sh", "-c", &format!("sudo() {{ \"$@\"; }}\ncd /root\n{lines}")]);
        Ok(command.stdin(Stdio::null()).output()?)
    }

    /// Like [`Machine::run`], for lines that have to succeed. Returns their output.
    ///
    /// # Errors
    /// When the last line fails; with the whole output.
    pub fn type_in(&self, lines: &str) -> anyhow::Result<String> {
        let out = self.run(lines)?;
        ensure!(out.status.success(), "`{lines}` ended with {}:\n{}", out.status, text(&out));
        Ok(text(&out))
    }

    /// Writes a file.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write(&self, path: &str, bytes: &[u8]) -> anyhow::Result<()> {
        let mut command = self.enter()?;
        command.args(["sh", "-c", "cat > \"$0\"", path]).stdin(Stdio::piped());
        let mut child = command.spawn()?;
        match child.stdin.take().context("it was asked for")?.write_all(bytes) {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
        ensure!(child.wait()?.success(), "cannot write {path}");
        Ok(())
    }

    /// Takes the power from the machine.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn power_off(mut self) -> anyhow::Result<()> {
        self.process.kill()
    }

    /// Like [`Machine::power_off`], for a machine that others still look at.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn kill(&self) -> anyhow::Result<()> {
        self.process.signal_group(Signal::KILL)
    }

    /// Stops all units in order, as before a reboot.
    ///
    /// # Errors
    /// When that takes too long.
    pub fn shut_down(self) -> anyhow::Result<()> {
        self.run("systemctl start --no-block --job-mode=replace-irreversibly exit.target")?;
        self.wait_until_off()
    }

    /// Waits for the end of a shutdown. In its own namespace of processes, `reboot` only ends the
    /// machine.
    ///
    /// # Errors
    /// When that takes too long.
    pub fn wait_until_off(mut self) -> anyhow::Result<()> {
        self.process.wait(LIMIT).map(drop)
    }

    fn enter(&self) -> anyhow::Result<Command> {
        // The number of a dead process may be that of another one by now, outside the lab.
        ensure!(self.is_on(), "the machine is off");

        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.init.to_string(), "env", "-i"]);
        command.args(["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "DEBIAN_FRONTEND=noninteractive"]);
        Ok(command)
    }
}

fn only_child(process: &Process) -> Option<u32> {
    let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", process.pid())).ok()?;
    children.trim().parse().ok()
}

/// Returns the output of a command, with its errors at the end.
#[must_use]
pub fn text(out: &Output) -> String {
    String::from_utf8_lossy(&[out.stdout.as_slice(), &out.stderr].concat()).into_owned()
}
