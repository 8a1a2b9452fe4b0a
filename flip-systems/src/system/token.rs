//! Carries the fencing token of a lease to the hook or task that runs under it.

tokio::task_local!(static TOKEN: Option<u64>);

/// Returns the fencing token of the lease under which the calling hook or task was started. It is
/// below 2^63, and exceeds the tokens of all earlier holders of the item. Send it with each write,
/// and let the receiver refuse a lower one than it has seen.
///
/// Returns `None` unless the item is `"isolated": "drop"`, and in a node of
/// [`Flip::builder`](crate::Flip::builder) without a catalog. Call it in a
/// [`System`](super::System)'s hook, its future, or a task's future, and pass it on to what they
/// spawn: other tokio tasks get `None`.
#[must_use]
pub fn fencing_token() -> Option<u64> {
    TOKEN.try_with(|token| *token).ok().flatten()
}

/// Runs `work` with this token.
pub(crate) fn with_token<F: Future>(token: Option<u64>, work: F) -> impl Future<Output = F::Output> {
    TOKEN.scope(token, work)
}
