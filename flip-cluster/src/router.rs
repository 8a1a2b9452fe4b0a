//! Leads each request to the state of its item: in this process, or by a call of the program to the
//! member that has it.

use std::collections::HashMap;
use std::fmt::{self, Display};
use std::ops::Deref;
use std::sync::{Arc, Mutex};

use flip_runtime::os::lock;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use crate::error::Error;
use crate::lease::Lease;
use crate::member::Member;
use crate::system::{Item, System};

/// A system whose items have a state `S`, from
/// [`SystemBuilder::serve`](crate::SystemBuilder::serve). Cheap to clone.
pub struct Router<T, S> {
    system: System<T>,
    open: Arc<OpenItems<T, S>>,
}

impl<T: Item, S> Router<T, S> {
    pub(crate) const fn new(system: System<T>, open: Arc<OpenItems<T, S>>) -> Self {
        Self { system, open }
    }

    /// Returns the system, which knows the owners and the shard of a key.
    pub const fn system(&self) -> &System<T> {
        &self.system
    }

    /// Returns the state of an item if this process serves it. It never waits.
    ///
    /// Use it for a request that another member has forwarded. If it returns `None`, answer with an
    /// error, so that [`route`](Self::route) tries again there.
    pub fn local(&self, item: &T) -> Option<Local<T, S>> {
        let slot = Arc::clone(lock(&self.open.0).get(&item.to_string())?);
        let open = OwnedRwLockReadGuard::try_map(slot.try_read_owned().ok()?, Option::as_ref).ok()?;
        open.lease.grant.is_serving().then_some(Local(open))
    }

    /// Answers a request: by `here` if this process serves the item, and else by `forward`, which
    /// gets the owner. While the item moves, it waits.
    ///
    /// It tries again as [`System::forward`] does. **So a request may arrive twice.** That may go
    /// on for ever, so wrap it in a [`timeout`](tokio::time::timeout).
    ///
    /// # Errors
    /// As [`System::wait_for_owner`].
    pub async fn route<R, E: Display, Here, Forward>(
        &self,
        item: &T,
        here: impl FnOnce(Local<T, S>) -> Here,
        mut forward: impl FnMut(Member) -> Forward,
    ) -> Result<R, Error>
    where
        Here: Future<Output = R>,
        Forward: Future<Output = Result<R, E>>,
    {
        if let Some(local) = self.local(item) {
            return Ok(here(local).await);
        }

        let reach = |owner: Member| {
            // The item may have come here meanwhile.
            let local = self.local(item);
            let response = (local.is_none() && !self.system.is_me(&owner)).then(|| forward(owner));
            async move {
                match response {
                    Some(response) => response.await.map(Reached::Owner).map_err(|error| error.to_string()),
                    None => local.map(Reached::Here).ok_or_else(|| "it is leaving this process".to_owned()),
                }
            }
        };

        // `here` runs after the retries, because it must not be dropped when the owner changes.
        let local = match self.system.forward(item, reach).await? {
            Reached::Here(local) => local,
            Reached::Owner(response) => return Ok(response),
        };
        Ok(here(local).await)
    }
}

/// Where a request has found its item.
enum Reached<T, S, R> {
    Here(Local<T, S>),
    Owner(R),
}

impl<T, S> Clone for Router<T, S> {
    fn clone(&self) -> Self {
        Self { system: self.system.clone(), open: Arc::clone(&self.open) }
    }
}

impl<T, S> fmt::Debug for Router<T, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").field("system", &self.system).finish_non_exhaustive()
    }
}

/// The state of an item that this process serves. A planned move of the item waits until it is
/// dropped, so keep it for one request only. Requests share the state, so a change needs a lock.
pub struct Local<T, S>(OwnedRwLockReadGuard<Option<OpenItem<T, S>>, OpenItem<T, S>>);

impl<T, S> Local<T, S> {
    /// Returns the lease, whose token belongs with each write.
    pub fn lease(&self) -> &Lease<T> {
        &self.0.lease
    }
}

impl<T, S> Deref for Local<T, S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.0.state
    }
}

impl<T: fmt::Debug, S> fmt::Debug for Local<T, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Local").field("lease", self.lease()).finish_non_exhaustive()
    }
}

struct OpenItem<T, S> {
    lease: Lease<T>,
    state: S,
}

/// Requests read-lock it. The handler write-locks it to wait for them, and takes the state out.
type Slot<T, S> = Arc<RwLock<Option<OpenItem<T, S>>>>;

/// The items that this process has loaded, by name.
pub(crate) struct OpenItems<T, S>(Mutex<HashMap<String, Slot<T, S>>>);

impl<T, S> Default for OpenItems<T, S> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Item + Clone, S> OpenItems<T, S> {
    /// Offers a state to requests. Returns it when its lease is revoked, and no request has it.
    pub(crate) async fn serve_until_revoked(&self, lease: Lease<T>, state: S) -> S {
        let name = lease.item().to_string();
        let slot = Arc::new(RwLock::new(Some(OpenItem { lease: lease.clone(), state })));
        lock(&self.0).insert(name.clone(), Arc::clone(&slot));
        let _listed = Listed { items: self, name, slot: &slot };

        lease.ready();
        lease.revoked().await;
        slot.write().await.take().expect("only this function takes it").state
    }
}

/// Takes an item off the list, also when its handler is dropped.
struct Listed<'a, T, S> {
    items: &'a OpenItems<T, S>,
    name: String,
    slot: &'a Slot<T, S>,
}

impl<T, S> Drop for Listed<'_, T, S> {
    fn drop(&mut self) {
        let mut items = lock(&self.items.0);
        // A handler that has blocked its thread may end after its successor has begun.
        if items.get(&self.name).is_some_and(|slot| Arc::ptr_eq(slot, self.slot)) {
            items.remove(&self.name);
        }
    }
}
