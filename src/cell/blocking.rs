//! Moves the blocking work of a service off the threads of the runtime.

use std::sync::Arc;

use cellfs_base::jobs;
use cellfs_control::failure::{CommandError, CommandResult};
use futures::future::BoxFuture;

/// Blocking calls on a shared service.
pub trait Blocking: Clone + Send + 'static {
    /// Runs `work` on a blocking thread. The work goes on if the caller is dropped.
    fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> CommandResult<T> + Send + 'static,
    ) -> BoxFuture<'static, CommandResult<T>> {
        let this = self.clone();
        run_boxed(Box::new(move || work(&this)))
    }

    /// Like [`Self::blocking`], for work that also needs a shared value, such as a volume.
    fn blocking_with<V: Send + Sync + 'static, T: Send + 'static>(
        &self,
        shared: &Arc<V>,
        work: impl FnOnce(&Self, &Arc<V>) -> CommandResult<T> + Send + 'static,
    ) -> BoxFuture<'static, CommandResult<T>> {
        let shared = shared.clone();
        self.blocking(move |this| work(this, &shared))
    }
}

impl<S: Send + Sync + 'static> Blocking for Arc<S> {}

fn run_boxed<T: Send + 'static>(
    work: Box<dyn FnOnce() -> CommandResult<T> + Send>,
) -> BoxFuture<'static, CommandResult<T>> {
    Box::pin(async move {
        let done = jobs::run_blocking(work).await;
        done.map_err(|e| CommandError::bug(format!("a task died: {e}")))?
    })
}
