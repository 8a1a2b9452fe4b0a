//! Wire versions: while a cluster is upgraded daemon by daemon, two adjacent ones are in use.

use super::world::SimWorld;

impl SimWorld {
    /// Checks that a receiver knows the wire version in which a datagram was sent.
    pub(super) fn check_version(&mut self, index: usize, from: usize, data: &[u8]) {
        let wire = data.first().map_or(0, |first| first & 0x0F);
        let speaks = self.hosts[index].speaks;
        if wire > crate::wire::seal::WIRE_VERSION {
            super::reached!("wire: the next protocol version was used");
        }
        if wire < speaks && wire < self.hosts[from].speaks {
            super::reached!("wire: two upgraded servers used the old protocol version");
        }
        if wire > speaks {
            self.broken("wire", format!("n{from} speaks version {wire} to n{index}, which speaks {speaks}"));
        }
    }
}
