//! Silences the network of a command when its lease is over.
//!
//! A killed process leaves data in its sockets, and the kernel goes on sending it: megabytes, if
//! the peer is slow. So a program of the kernel looks at each packet that leaves the cgroup of the
//! command, and drops it after the end of the lease. No timer is needed, and nothing of flip has to
//! run.
//!
//! A rule of nftables could do the same, but it would name the cgroup by its path. Somebody who
//! saves the firewall could not load it at the next boot, because the cgroup does not exist then.
//!
//! The cgroup must belong to the command alone, which is so in a unit of systemd. Cron has one for
//! all of its jobs.

use std::fs::{self, File};
use std::io;
use std::mem::size_of_val;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use flip_core::Time;

/// The name of the program in the kernel, which finds the one of an earlier `flip run` by it.
const PROGRAM_NAME: &[u8; 8] = b"flip_run";
/// The most programs that are looked through for an earlier one.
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

/// The arguments of bpf(2), in words of 32 bits.
#[repr(align(8))]
struct BpfAttr([u32; 32]);

impl BpfAttr {
    fn new(words: &[u32]) -> Self {
        let mut request = [0; 32];
        request[..words.len()].copy_from_slice(words);
        Self(request)
    }

    /// Sets the pointer at a word.
    fn with_pointer<T: ?Sized>(mut self, at: usize, to: *const T) -> Self {
        let address = to.cast::<u8>() as u64;
        let halves = if cfg!(target_endian = "little") { [0, 32] } else { [32, 0] };
        self.0[at] = (address >> halves[0]) as u32;
        self.0[at + 1] = (address >> halves[1]) as u32;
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

/// An instruction of the kernel's machine.
#[repr(C)]
struct BpfInstruction {
    code: u8,
    registers: u8,
    offset: i16,
    immediate: i32,
}

const fn instruction(code: u8, to: u8, from: u8, offset: i16, value: i32) -> BpfInstruction {
    let registers = if cfg!(target_endian = "little") { to | from << 4 } else { to << 4 | from };
    BpfInstruction { code, registers, offset, immediate: value }
}

/// Returns the program: a packet passes while the time since the boot is below the number in the
/// map.
fn program(map: RawFd) -> [BpfInstruction; 9] {
    const BPF_FUNC_KTIME_GET_BOOT_NS: i32 = 125;
    const BPF_PSEUDO_MAP_VALUE: u8 = 2;
    [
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

/// The end of the network of a command. It stays in effect when this is dropped, and ends with the
/// cgroup.
#[derive(Debug)]
pub struct EgressFence {
    cgroup: File,
    map: OwnedFd,
    program: OwnedFd,
}

impl EgressFence {
    /// Puts the program into the cgroup of this process; none if others are in it. What an earlier
    /// command left there goes.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn new() -> io::Result<Option<Self>> {
        let Some(group) = exclusive_cgroup()? else { return Ok(None) };
        let group = File::open(group)?;
        // An array with one number of 64 bits.
        let map = BpfAttr::new(&[BPF_MAP_TYPE_ARRAY, 4, 8, 1]).syscall_fd(BPF_MAP_CREATE)?;
        let code = program(map.as_raw_fd());
        let mut load = BpfAttr::new(&[BPF_PROG_TYPE_CGROUP_SKB, code.len() as u32]);
        load = load.with_pointer(2, code.as_ptr()).with_pointer(4, c"Apache-2.0".as_ptr());
        for (word, letters) in load.0[12..].iter_mut().zip(PROGRAM_NAME.chunks(4)) {
            *word = u32::from_ne_bytes(letters.try_into().map_err(io::Error::other)?);
        }
        load.0[17] = BPF_CGROUP_INET_EGRESS;
        let program = load.syscall_fd(BPF_PROG_LOAD)?;
        let silence = Self { cgroup: group, map, program };
        silence.set(None)?;
        let earlier = silence.stale_programs()?;
        silence.attach_attr(&silence.program, BPF_F_ALLOW_MULTI).syscall(BPF_PROG_ATTACH)?;
        for earlier in earlier {
            silence.attach_attr(&earlier, 0).syscall(BPF_PROG_DETACH)?;
        }
        Ok(Some(silence))
    }

    /// Sets when the command falls silent; never if `until` is none.
    ///
    /// # Errors
    /// Those of bpf(2).
    pub fn set(&self, until: Option<Time>) -> io::Result<()> {
        let (key, value) = (0_u32, until.map_or(u64::MAX, Time::as_nanos));
        let mut update = BpfAttr::new(&[self.map.as_raw_fd() as u32]);
        update = update.with_pointer(2, &raw const key).with_pointer(4, &raw const value);
        update.syscall(BPF_MAP_UPDATE_ELEM).map(drop)
    }

    /// Lets everything out that the command left in its sockets, because it ended by itself.
    pub fn end(self) {
        // Without it, the rest is only cut off when the lease ends.
        let _ = self.attach_attr(&self.program, 0).syscall(BPF_PROG_DETACH);
    }

    fn attach_attr(&self, program: &OwnedFd, flags: u32) -> BpfAttr {
        BpfAttr::new(&[
            self.cgroup.as_raw_fd() as u32,
            program.as_raw_fd() as u32,
            BPF_CGROUP_INET_EGRESS,
            flags,
        ])
    }

    /// Returns the programs that earlier commands left in the cgroup.
    fn stale_programs(&self) -> io::Result<Vec<OwnedFd>> {
        let mut ids = [0_u32; MAX_QUERIED_PROGRAMS];
        let mut query = BpfAttr::new(&[
            self.cgroup.as_raw_fd() as u32,
            BPF_CGROUP_INET_EGRESS,
            0,
            0,
            0,
            0,
            MAX_QUERIED_PROGRAMS as u32,
        ]);
        query = query.with_pointer(4, ids.as_mut_ptr());
        query.syscall(BPF_PROG_QUERY)?;
        let mut earlier = Vec::new();
        for id in ids.into_iter().take(query.0[6] as usize) {
            let program = BpfAttr::new(&[id]).syscall_fd(BPF_PROG_GET_FD_BY_ID)?;
            let mut info = [0_u8; 80];
            let mut ask = BpfAttr::new(&[program.as_raw_fd() as u32, info.len() as u32]);
            ask = ask.with_pointer(2, info.as_mut_ptr());
            ask.syscall(BPF_OBJ_GET_INFO_BY_FD)?;
            if info[64..].starts_with(PROGRAM_NAME) {
                earlier.push(program);
            }
        }
        Ok(earlier)
    }
}

/// Returns the folder of this process's cgroup, if no other process is in it.
fn exclusive_cgroup() -> io::Result<Option<PathBuf>> {
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let Some(folder) = cgroup_dir(&groups, &mounts) else { return Ok(None) };
    let processes = fs::read_to_string(folder.join("cgroup.procs"))?;
    Ok((processes.trim_end() == std::process::id().to_string()).then_some(folder))
}

/// Returns the folder of a cgroup of version 2; none for the root.
fn cgroup_dir(groups: &str, mounts: &str) -> Option<PathBuf> {
    let path = groups.lines().find_map(|line| line.strip_prefix("0::")).filter(|path| *path != "/")?;
    mounts.lines().find_map(|line| {
        let (place, kind) = line.split_once(" - ")?;
        let mut fields = place.split(' ').skip(3);
        let (root, mount) = (fields.next()?, fields.next()?);
        let below = Path::new(path).strip_prefix(root).ok()?;
        kind.starts_with("cgroup2 ").then(|| Path::new(mount).join(below))
    })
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
