//! Blocks the outgoing traffic of a `flip run` command when its lease expires, because another
//! server may run the command from then on. `flip run` creates the fence before it starts the
//! command, and moves the deadline with each renewal of the lease.
//!
//! A killed process leaves data in its sockets, and the kernel keeps sending it: megabytes, if the
//! peer is slow. So a BPF program checks each packet that leaves the cgroup of the command, and
//! drops it after the lease has expired. No timer is needed, and nothing of flip has to run.
//!
//! A rule of nftables could do the same, but it would name the cgroup by its path. Somebody who
//! saves the firewall could not load it at the next boot, because the cgroup does not exist then.
//!
//! The cgroup must belong to the command alone, as it does in a systemd unit. Cron has one for all
//! of its jobs.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use flip_core::Time;

/// The name of the BPF program. Programs left by an earlier `flip run` are recognised by it.
const PROGRAM_NAME: &[u8; 8] = b"flip_run";
/// The maximum number of attached programs that are searched for stale ones.
const MAX_QUERIED_PROGRAMS: usize = 64;

/// Commands of bpf(2), and numbers in them (include/uapi/linux/bpf.h).
const BPF_MAP_CREATE: libc::c_int = 0;
const BPF_MAP_UPDATE_ELEM: libc::c_int = 2;
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_PROG_ATTACH: libc::c_int = 8;
const BPF_PROG_DETACH: libc::c_int = 9;
const BPF_PROG_GET_FD_BY_ID: libc::c_int = 13;
const BPF_OBJ_GET_INFO_BY_FD: libc::c_int = 15;
const BPF_PROG_QUERY: libc::c_int = 16;
const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_PROG_TYPE_CGROUP_SKB: u32 = 8;
const BPF_CGROUP_INET_EGRESS: u32 = 1;
/// Others, such as systemd, may have programs there too.
const BPF_F_ALLOW_MULTI: u32 = 2;

/// The deadline for a command's outgoing traffic. It stays in effect when this is dropped, until
/// the cgroup is removed.
#[derive(Debug)]
pub struct EgressFence {
    cgroup: File,
    map: OwnedFd,
    program: OwnedFd,
}

impl EgressFence {
    /// Attaches the BPF program to the cgroup of this process, and detaches those of earlier
    /// commands. Returns `None` if the cgroup has other processes.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn new() -> io::Result<Option<Self>> {
        let Some(cgroup) = exclusive_cgroup()? else { return Ok(None) };
        let cgroup = File::open(cgroup)?;

        // An array with one 64-bit value: key size, value size, entries.
        let map = BpfAttr::new(&[BPF_MAP_TYPE_ARRAY, 4, 8, 1]).syscall_fd(BPF_MAP_CREATE)?;
        let program = load_program(&map)?;
        let fence = Self { cgroup, map, program };
        // A new map contains the deadline zero, with which the program would drop every packet.
        fence.set(None)?;

        // The stale programs are listed before this one is attached, because it has the same name.
        let stale = fence.stale_programs()?;
        fence.attach_attr(&fence.program, BPF_F_ALLOW_MULTI).syscall(BPF_PROG_ATTACH)?;
        for program in stale {
            fence.attach_attr(&program, 0).syscall(BPF_PROG_DETACH)?;
        }
        Ok(Some(fence))
    }

    /// Sets the time from which packets are dropped; never if `until` is `None`.
    ///
    /// # Errors
    /// Those of bpf(2).
    pub fn set(&self, until: Option<Time>) -> io::Result<()> {
        let key = 0_u32;
        let value = until.map_or(u64::MAX, Time::as_nanos);
        let mut update = BpfAttr::new(&[self.map.as_raw_fd() as u32]);
        update = update.with_pointer(2, &raw const key).with_pointer(4, &raw const value);
        update.syscall(BPF_MAP_UPDATE_ELEM).map(drop)
    }

    /// Removes the fence after the command has exited by itself, so that the data left in its
    /// sockets is still sent.
    pub fn end(self) {
        // If this fails, data is still sent until the lease expires.
        let _ = self.attach_attr(&self.program, 0).syscall(BPF_PROG_DETACH);
    }

    fn attach_attr(&self, program: &OwnedFd, flags: u32) -> BpfAttr {
        let cgroup = self.cgroup.as_raw_fd() as u32;
        BpfAttr::new(&[cgroup, program.as_raw_fd() as u32, BPF_CGROUP_INET_EGRESS, flags])
    }

    /// Returns the programs that earlier commands left in the cgroup.
    fn stale_programs(&self) -> io::Result<Vec<OwnedFd>> {
        let mut ids = [0_u32; MAX_QUERIED_PROGRAMS];
        let cgroup = self.cgroup.as_raw_fd() as u32;
        let mut query = BpfAttr::new(&[cgroup, BPF_CGROUP_INET_EGRESS, 0, 0, 0, 0, ids.len() as u32]);
        // `prog_ids` is at word 4, and the kernel updates `prog_cnt` at word 6.
        query = query.with_pointer(4, ids.as_mut_ptr());
        query.syscall(BPF_PROG_QUERY)?;

        let mut stale = Vec::new();
        for id in ids.into_iter().take(query.0[6] as usize) {
            let program = BpfAttr::new(&[id]).syscall_fd(BPF_PROG_GET_FD_BY_ID)?;
            let mut info = [0_u8; 80];
            let mut attr = BpfAttr::new(&[program.as_raw_fd() as u32, info.len() as u32]);
            attr = attr.with_pointer(2, info.as_mut_ptr());
            attr.syscall(BPF_OBJ_GET_INFO_BY_FD)?;

            // `name` in `struct bpf_prog_info`.
            if info[64..].starts_with(PROGRAM_NAME) {
                stale.push(program);
            }
        }
        Ok(stale)
    }
}

/// Returns the folder of this process's cgroup, if no other process is in it.
fn exclusive_cgroup() -> io::Result<Option<PathBuf>> {
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let Some(folder) = cgroup_dir(&groups, &mounts) else { return Ok(None) };

    let processes = fs::read_to_string(folder.join("cgroup.procs"))?;
    let is_alone = processes.trim_end() == std::process::id().to_string();
    Ok(is_alone.then_some(folder))
}

/// Returns the folder of a cgroup of version 2; none for the root.
fn cgroup_dir(groups: &str, mounts: &str) -> Option<PathBuf> {
    let path = groups.lines().find_map(|line| line.strip_prefix("0::")).filter(|path| *path != "/")?;
    mounts.lines().find_map(|line| {
        // A line is `ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE ...`, see proc_pid_mountinfo(5).
        let (place, kind) = line.split_once(" - ")?;
        let mut fields = place.split(' ').skip(3);
        let root = fields.next()?;
        let mount = fields.next()?;
        let below = Path::new(path).strip_prefix(root).ok()?;
        kind.starts_with("cgroup2 ").then(|| Path::new(mount).join(below))
    })
}

/// Loads [`deadline_filter`] into the kernel.
fn load_program(map: &OwnedFd) -> io::Result<OwnedFd> {
    let code = deadline_filter(map.as_raw_fd());
    let mut load = BpfAttr::new(&[BPF_PROG_TYPE_CGROUP_SKB, code.len() as u32]);

    // `insns` and `license`, then `prog_name` at word 12 and `expected_attach_type` at word 17.
    load = load.with_pointer(2, code.as_ptr()).with_pointer(4, c"Apache-2.0".as_ptr());
    for (word, bytes) in load.0[12..].iter_mut().zip(PROGRAM_NAME.chunks(4)) {
        *word = u32::from_ne_bytes(bytes.try_into().map_err(io::Error::other)?);
    }
    load.0[17] = BPF_CGROUP_INET_EGRESS;

    load.syscall_fd(BPF_PROG_LOAD)
}

/// Returns the program: a packet passes while `CLOCK_BOOTTIME` is below the deadline in the map.
fn deadline_filter(map: RawFd) -> [BpfInstruction; 9] {
    const BPF_FUNC_KTIME_GET_BOOT_NS: i32 = 125;
    const BPF_PSEUDO_MAP_VALUE: u8 = 2;
    [
        // r0 = bpf_ktime_get_boot_ns(); r1 = address of the map's value (two instructions)
        instruction(0x85, 0, 0, 0, BPF_FUNC_KTIME_GET_BOOT_NS),
        instruction(0x18, 1, BPF_PSEUDO_MAP_VALUE, 0, map),
        instruction(0, 0, 0, 0, 0),
        // r1 = *r1; if r0 < r1 skip two
        instruction(0x79, 1, 1, 0, 0),
        instruction(0xad, 0, 1, 2, 0),
        // return 0, which drops the packet
        instruction(0xb7, 0, 0, 0, 0),
        instruction(0x95, 0, 0, 0, 0),
        // return 1
        instruction(0xb7, 0, 0, 0, 1),
        instruction(0x95, 0, 0, 0, 0),
    ]
}

/// `struct bpf_insn`.
#[repr(C)]
struct BpfInstruction {
    code: u8,
    registers: u8,
    offset: i16,
    immediate: i32,
}

const fn instruction(code: u8, dst: u8, src: u8, offset: i16, immediate: i32) -> BpfInstruction {
    let registers = if cfg!(target_endian = "little") { dst | src << 4 } else { dst << 4 | src };
    BpfInstruction { code, registers, offset, immediate }
}

/// `union bpf_attr`, the argument of bpf(2), as 32-bit words.
#[repr(align(8))]
struct BpfAttr([u32; 32]);

impl BpfAttr {
    fn new(words: &[u32]) -> Self {
        let mut request = [0; 32];
        request[..words.len()].copy_from_slice(words);
        Self(request)
    }

    /// Stores a 64-bit pointer in the words `at` and `at + 1`.
    fn with_pointer<T: ?Sized>(mut self, at: usize, to: *const T) -> Self {
        let address = to.cast::<u8>() as u64;
        let [first_shift, second_shift] = if cfg!(target_endian = "little") { [0, 32] } else { [32, 0] };
        self.0[at] = (address >> first_shift) as u32;
        self.0[at + 1] = (address >> second_shift) as u32;
        self
    }

    /// Carries out a command. All pointers are to live values.
    fn syscall(&mut self, command: libc::c_int) -> io::Result<RawFd> {
        // SAFETY: the kernel reads and writes the request, and what its pointers name.
        let result =
            unsafe { libc::syscall(libc::SYS_bpf, command, self.0.as_mut_ptr(), size_of_val(&self.0)) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as RawFd) }
    }

    /// Like [`BpfAttr::syscall`], for commands that return a new file.
    fn syscall_fd(&mut self, command: libc::c_int) -> io::Result<OwnedFd> {
        let file = self.syscall(command)?;
        // SAFETY: the file is new, and nobody else has it.
        Ok(unsafe { OwnedFd::from_raw_fd(file) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cgroup_is_found_where_it_is_mounted() {
        let mounts = "30 25 0:26 / /sys/fs/cgroup ro - tmpfs tmpfs rw\n\
                      31 30 0:27 / /sys/fs/cgroup/unified rw,nosuid shared:9 - cgroup2 cgroup2 rw\n";
        let folder = |groups| cgroup_dir(groups, mounts);
        let unit = "1:name=systemd:/x\n0::/system.slice/worker.service\n";
        assert_eq!(folder(unit), Some("/sys/fs/cgroup/unified/system.slice/worker.service".into()));
        assert_eq!(folder("0::/\n"), None);
        assert_eq!(folder("1:name=systemd:/x\n"), None);
        assert_eq!(cgroup_dir(unit, ""), None);
    }
}
