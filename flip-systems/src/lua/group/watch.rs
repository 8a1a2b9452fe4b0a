//! Watches the main processes of a service's units, so that a crash need not wait for the next call
//! of `observe`. A pidfd costs nothing while the process runs. A kernel before 5.3 has none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flip_runtime::net::register_readable;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::task::JoinSet;

use crate::system::Reporter;

#[derive(Default)]
pub(in crate::lua) struct UnitWatches {
    /// Where an exit is reported, with the item's position. None unless a node runs the item.
    pub(in crate::lua) reporter: Option<(Reporter, usize)>,
    by_unit: BTreeMap<String, Watch>,
}

struct Watch {
    pid: Pid,
    has_exited: Arc<AtomicBool>,
    /// Dropping it ends the watch.
    _task: JoinSet<()>,
}

impl UnitWatches {
    /// Watches this process of a unit instead of an earlier one, or none if `pid` is 0. Returns
    /// whether it has exited. Must be called within a tokio runtime.
    pub(in crate::lua) fn watch(&mut self, unit: String, pid: i32) -> bool {
        let pid = Pid::from_raw(pid.max(0));
        if let Some(watch) = self.by_unit.get(&unit).filter(|watch| Some(watch.pid) == pid) {
            return watch.has_exited.load(Ordering::Relaxed);
        }

        match pid.and_then(|pid| self.begin(pid)) {
            Some(watch) => self.by_unit.insert(unit, watch),
            None => self.by_unit.remove(&unit),
        };
        false
    }

    /// Returns none if the process cannot be watched. The next `observe` then finds its end.
    fn begin(&self, pid: Pid) -> Option<Watch> {
        let (reporter, item) = self.reporter.clone()?;
        let pidfd = register_readable(pidfd_open(pid, PidfdFlags::empty()).ok()?).ok()?;

        let has_exited = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_exited);
        let mut task = JoinSet::new();
        task.spawn(async move {
            if pidfd.readable().await.is_ok() {
                flag.store(true, Ordering::Relaxed);
                reporter.report_exit(item);
            }
        });
        Some(Watch { pid, has_exited, _task: task })
    }
}
