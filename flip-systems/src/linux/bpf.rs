//! Instructions of classic BPF, for socket filters (`SO_ATTACH_FILTER` in socket(7)).
//!
//! A filter loads one value at a time from a frame or a netlink message, compares it, and ends with
//! [`accept`] or [`reject`]. Jumps count the instructions to skip.

use libc::{BPF_ABS, BPF_B, BPF_H, BPF_IMM, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_LDX, BPF_RET, BPF_W};
use socket2::SockFilter;

/// Returns one instruction of a filter. All codes are small numbers.
pub(crate) fn instruction(code: u32, jt: u8, jf: u8, k: u32) -> SockFilter {
    SockFilter::new(code as u16, jt, jf, k)
}

/// Loads four bytes at this offset.
pub(crate) fn load_word(at: u32) -> SockFilter {
    instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, at)
}

pub(crate) fn load_byte(at: u32) -> SockFilter {
    instruction(BPF_LD | BPF_B | BPF_ABS, 0, 0, at)
}

/// Skips `jt` instructions if the loaded value is `k`, and `jf` if it is not.
pub(crate) fn jump_if_equal(k: u32, jt: u8, jf: u8) -> SockFilter {
    instruction(BPF_JMP | BPF_JEQ | BPF_K, jt, jf, k)
}

pub(crate) fn accept() -> SockFilter {
    instruction(BPF_RET | BPF_K, 0, 0, u32::MAX)
}

pub(crate) fn reject() -> SockFilter {
    instruction(BPF_RET | BPF_K, 0, 0, 0)
}

/// Loads `nlmsg_type` of a netlink message. The kernel loads numbers as big-endian, while netlink
/// uses the machine's byte order, so compare it with `to_be()` of a type.
pub(crate) fn load_message_type() -> SockFilter {
    instruction(BPF_LD | BPF_H | BPF_ABS, 0, 0, 4)
}

/// Loads the offset of the netlink attribute of type `kind`, or 0 if it is missing. `start` is the
/// offset of the first attribute.
pub(crate) fn find_attribute(kind: u32, start: u32) -> [SockFilter; 3] {
    let search = load_word((libc::SKF_AD_OFF + libc::SKF_AD_NLATTR) as u32);
    [instruction(BPF_LDX | BPF_IMM, 0, 0, kind), instruction(BPF_LD | BPF_IMM, 0, 0, start), search]
}
