//! Named locks that end with the call that holds them, for `flip.lock` and `flip.cached`.
//!
//! The Lua part of `flip.lock` in `prelude.luau` acquires a lock, calls the script's function and
//! releases the lock. A call may never get that far: it may end by `flip.later`, be stopped or be
//! cancelled. So its context owns the guards. Waiters get a lock in the order of their arrival.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use flip_runtime::os::lock;
use mlua::{Lua, Value};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use super::arguments::text;
use super::{ApiContext, ApiResult, NativeLookup, synchronous};

/// Names are kept outside a call's memory limit, so they have one of their own.
const MAX_NAME_BYTES: usize = 1024;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LockName {
    Script(String),
    CacheEntry(String),
}

/// The locks that some call of the engine holds or waits for.
#[derive(Default)]
pub(in crate::lua) struct LockTable(Mutex<BTreeMap<LockName, Weak<AsyncMutex<()>>>>);

impl LockTable {
    fn get_or_create(&self, name: &LockName) -> Arc<AsyncMutex<()>> {
        let mut locks = lock(&self.0);
        if let Some(in_use) = locks.get(name).and_then(Weak::upgrade) {
            return in_use;
        }

        locks.retain(|_, known| known.strong_count() > 0);
        let created = Arc::default();
        locks.insert(name.clone(), Arc::downgrade(&created));
        created
    }
}

/// The locks that one call holds.
#[derive(Default)]
pub(in crate::lua) struct HeldLocks(Mutex<BTreeMap<LockName, OwnedMutexGuard<()>>>);

impl HeldLocks {
    pub(super) async fn acquire(&self, table: &LockTable, name: LockName) {
        let guard = table.get_or_create(&name).lock_owned().await;
        lock(&self.0).insert(name, guard);
    }

    fn try_acquire(&self, table: &LockTable, name: LockName) -> bool {
        let Ok(guard) = table.get_or_create(&name).try_lock_owned() else { return false };
        lock(&self.0).insert(name, guard);
        true
    }

    pub(super) fn release(&self, name: &LockName) {
        lock(&self.0).remove(name);
    }

    pub(in crate::lua) fn release_all(&self) {
        lock(&self.0).clear();
    }
}

/// Returns whether the call has got the lock, which it always has if it `may_wait`.
pub(super) async fn acquire(context: Arc<ApiContext>, (name, may_wait): (Value, bool)) -> ApiResult<bool> {
    let name = text("lock", &name)?;
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("lock: the name is longer than {MAX_NAME_BYTES} bytes"));
    }

    let name = LockName::Script(name);
    if !may_wait {
        return Ok(context.locks.try_acquire(&context.shared.locks, name));
    }
    if lock(&context.locks.0).contains_key(&name) {
        return Err("lock: this call holds that lock already, and would wait for itself".to_owned());
    }
    context.locks.acquire(&context.shared.locks, name).await;
    Ok(true)
}

pub(super) fn create_release(lua: &Lua, context: Arc<ApiContext>) -> NativeLookup {
    synchronous(lua.create_function(move |_, name: String| {
        context.locks.release(&LockName::Script(name));
        Ok(())
    })?)
}
