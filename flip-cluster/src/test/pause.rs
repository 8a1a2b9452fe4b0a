//! Pauses the tasks of one member, as SIGSTOP does to a process.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use flip_runtime::os::lock;

/// The default belongs to a member on real sockets, and is never set.
#[derive(Clone, Default)]
pub(crate) struct PauseSwitch(Option<Arc<Mutex<PauseState>>>);

#[derive(Default)]
struct PauseState {
    is_paused: bool,
    /// The tasks that were woken during the pause.
    waiting: Vec<Waker>,
}

impl PauseSwitch {
    pub(super) fn new() -> Self {
        Self(Some(Arc::default()))
    }

    pub(super) fn set(&self, is_paused: bool) {
        let Some(state) = &self.0 else { return };
        let before = std::mem::replace(&mut *lock(state), PauseState { is_paused, waiting: Vec::new() });
        before.waiting.into_iter().for_each(Waker::wake);
    }

    /// Returns a future that makes no progress during a pause.
    pub(crate) fn control<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        let state = self.0.clone();
        async move {
            let mut future = pin!(future);
            poll_fn(|cx| {
                if let Some(mut state) = state.as_deref().map(lock).filter(|state| state.is_paused) {
                    state.waiting.push(cx.waker().clone());
                    return Poll::Pending;
                }
                future.as_mut().poll(cx)
            })
            .await
        }
    }
}
