//! Moves the blocking work of a service off the threads of the runtime.

use std::sync::Arc;

use crate::base::jobs;
use crate::control::failure::{CommandError, CommandResult};

/// Blocking calls on a shared service.
pub(crate) trait Blocking: Clone + Send + 'static {
    /// Runs `work` on a blocking thread. The work goes on if the caller is dropped.
    fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> CommandResult<T> + Send + 'static,
    ) -> impl Future<Output = CommandResult<T>> + Send {
        let this = self.clone();
        async move {
            let done = jobs::run_blocking(move || work(&this)).await;
            done.map_err(|e| CommandError::bug(format!("a task died: {e}")))?
        }
    }

    /// Like [`Self::blocking`], for work that also needs a shared value, such as a volume.
    fn blocking_with<V: Send + Sync + 'static, T: Send + 'static>(
        &self,
        shared: &Arc<V>,
        work: impl FnOnce(&Self, &Arc<V>) -> CommandResult<T> + Send + 'static,
    ) -> impl Future<Output = CommandResult<T>> + Send {
        let shared = shared.clone();
        self.blocking(move |this| work(this, &shared))
    }
}

impl<S: Send + Sync + 'static> Blocking for Arc<S> {}
