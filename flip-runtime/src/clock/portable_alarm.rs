//! The alarm of systems without timerfd: a timer of the runtime.

pub(crate) struct Alarm;

impl Alarm {
    pub fn new() -> std::io::Result<Self> {
        Ok(Self)
    }

    /// Waits until `deadline`. Cancel safe.
    pub async fn wait(&mut self, deadline: Option<flip_core::Time>) -> std::io::Result<()> {
        let delay = match deadline {
            Some(deadline) => deadline.since(super::now()),
            None => std::time::Duration::MAX,
        };
        tokio::time::sleep(delay).await;
        Ok(())
    }
}
