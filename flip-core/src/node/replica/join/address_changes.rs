//! Writes the new address of a member that has moved into the catalog, so that all others use it. A
//! server records its own move, and a voter also records the move of a member that answers from a
//! new address. The check runs whenever a member sends a summary of its catalog.

use std::net::SocketAddr;

use super::entry_address;
use crate::base::event::Event;
use crate::base::limits;
use crate::catalog::{Catalog, CatalogKey, Edit};
use crate::io::Command;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::replica::requester::Requester;

impl ReplicaManager {
    /// Makes an edit with the new address of this server, of `server`, or of both, if they have
    /// moved. Without a complete catalog or a quorum it does nothing, and a later summary repeats
    /// the check.
    pub(crate) fn record_address_changes(&mut self, base: &mut LowerLayers, server: usize) {
        let replica = &self.replica;
        if !replica.catalog.is_complete() || !base.members.has_quorum {
            return;
        }

        // `address_changed` is true if this server had another address before its start. Its
        // address is then written if the catalog has another one. It is also written if servers run
        // different config files of one version (`file_conflicts`): the stored address may come
        // from this server's own file, and the files of the others may lack it.
        let own_address = base.cx.local_addr();
        let must_record_own_address = base.members.removal.address_changed
            && replica.store.error().is_none()
            && (stored_address(&replica.catalog, &base.cx.config.my().id) != Some(own_address)
                || !replica.catalog.file_conflicts().is_empty());
        let other_address = if base.cx.is_voter() { base.cx.take_address_change(server) } else { None };

        let mut edits = Vec::new();
        if must_record_own_address {
            let me = base.cx.config.me;
            edits.push(log_address_change(&mut base.cx, me, own_address));
            base.members.removal.address_changed = false;
        }
        if let Some(addr) = other_address {
            edits.push(log_address_change(&mut base.cx, server, addr));
        }

        if !edits.is_empty() {
            // Nobody waits for the answer, so this node's own disk is enough for it (`local`). The
            // edit is replicated like any other.
            let command =
                Command::Edit { edits, local: true, force: false, timeout: limits::INTERNAL_EDIT_TIMEOUT };
            self.on_edit_command(base, Requester::Nobody, &command);
        }
    }
}

/// Returns the address that the catalog has for a server; none unless its entry has one IP address.
fn stored_address(catalog: &Catalog, id: &str) -> Option<SocketAddr> {
    let entry = catalog.value(&CatalogKey::Server(id.to_owned()))?;
    entry_address(&serde_json::from_str(&entry).ok()?)
}

/// Logs that a server's entry gets a new address, and returns the edit for that.
fn log_address_change(cx: &mut Ctx, server: usize, addr: SocketAddr) -> Edit {
    let id = cx.server_name(server);
    cx.event(Event::Asked {
        by: format!("server {id}"),
        from: addr.to_string(),
        what: "move".into(),
        result: Ok(format!("updated the address of {id} in the config to {addr}")),
    });
    Edit::set_server_address(&id, addr)
}
