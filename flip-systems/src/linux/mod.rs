//! Interfaces of the kernel: netlink, nftables, clocks and privileges.

#[cfg(feature = "ip")]
pub(crate) mod bpf;
pub mod clock;
#[cfg(feature = "ip")]
pub(crate) mod conntrack;
#[cfg(feature = "ip")]
pub(crate) mod firewall;
#[cfg(feature = "ip")]
pub mod host;
#[cfg(feature = "ip")]
pub mod interfaces;
#[cfg(feature = "ip")]
pub(crate) mod mac;
pub(crate) mod mark;
#[cfg(feature = "ip")]
mod netfilter_attributes;
#[cfg(feature = "ip")]
pub(crate) mod netlink;
#[cfg(feature = "ip")]
pub(crate) mod netlink_socket;
#[cfg(feature = "ip")]
pub(crate) mod nftables;
#[cfg(feature = "ip")]
pub(crate) mod own_address;
pub mod privileges;
#[cfg(feature = "ip")]
pub(crate) mod sockdiag;
#[expect(unsafe_code, reason = "the system calls that no safe crate wraps; each call has its proof")]
pub(crate) mod sys;
