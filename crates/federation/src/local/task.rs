use std::future::Future;

use tokio::task::JoinHandle;

/// A spawned task that is aborted on drop.
#[derive(Debug)]
pub(crate) struct Task(JoinHandle<()>);

impl Task {
    pub(crate) fn spawn(future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(future))
    }

    /// Waits for the task to finish.
    pub(crate) async fn join(&mut self) {
        // The panic hook has already reported any panic.
        let _ = (&mut self.0).await;
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}
