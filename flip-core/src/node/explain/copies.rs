//! Tells the operator of resources that run outside of flip (`items/host/copies.rs`).

use crate::base::id::ItemRef;
use crate::node::explain::Observer;
use crate::report::hint::OperatorHint;
use crate::report::status::COPY_PROBLEM_PREFIX;
use crate::report::why::WaitReason;

/// More would hide the other hints.
const MAX_HINTS: usize = 3;

impl Observer<'_> {
    pub(super) fn copy_wait_reasons(&self, at: ItemRef) -> impl Iterator<Item = WaitReason> {
        let copies =
            self.items.unwanted_copies(self.base).filter(move |(it, _, copy)| *it == at && copy.is_new);
        copies.map(|(_, server, copy)| WaitReason::RunsOutside {
            resource: copy.resource.clone(),
            on: self.base.cx.server_name(server),
        })
    }

    /// Returns the copies on a server that make the cluster `degraded`, as entries of its
    /// `troubles`.
    pub(super) fn copy_problems(&self, server: usize) -> impl Iterator<Item = (String, String)> {
        let copies = self.items.unwanted_copies(self.base);
        let faults = copies.filter(move |(_, on, copy)| *on == server && (copy.is_new || copy.is_exclusive));
        faults.map(|(at, _, copy)| {
            let key = format!("{COPY_PROBLEM_PREFIX}{}", self.base.cx.config.item_at(at).name);
            (key, format!("{} runs outside of flip", copy.resource))
        })
    }

    pub(super) fn copy_hints(&self) -> impl Iterator<Item = OperatorHint> {
        let cx = &self.base.cx;
        self.items.unwanted_copies(self.base).take(MAX_HINTS).map(|(at, server, copy)| {
            let (item, server, resource) =
                (&cx.config.item_at(at).name, cx.server_name(server), &copy.resource);
            let found = format!("{resource} of {item} runs on {server} outside of flip");

            if copy.is_new {
                OperatorHint::new(format!("{found}, so flip starts no second copy"))
                    .act(format!("stop it on {server}, or take it out of {item}"))
            } else if copy.is_exclusive {
                OperatorHint::new(found).act(format!("stop it on {server}"))
            } else {
                OperatorHint::new(found).act(format!("unless that is intended, stop it on {server}"))
            }
        })
    }
}
