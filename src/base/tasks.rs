//! Starts tasks on tokio's runtime, and marks the operations that can be followed in the log.
//!
//! Tokio compiles its machinery for tasks anew for each type of future and of result. These
//! functions box both, so the program has that machinery once.
//!
//! Invariant: a task stays in the span of the code that has started the task.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::{AbortHandle, JoinError, JoinHandle};
use tracing::{Instrument, Span};

/// The log target of the spans of operations, and of the lines that mark their ends.
pub const OPERATION_TARGET: &str = "cellfs::operation";

type ErasedOutput = Box<dyn Any + Send>;

/// Creates the span of a request, a command or a job, with a number that is unique in the process.
/// The fields must hold no secret. `--log cellfs::operation=debug` turns these spans on.
#[macro_export]
macro_rules! operation_span {
    ($kind:literal, $($field:tt)+) => {
        // Without a parent, because one operation can start the next without an end.
        ::tracing::debug_span!(
            target: $crate::tasks::OPERATION_TARGET,
            parent: None,
            $kind,
            id = $crate::tasks::next_operation_id(),
            $($field)+
        )
    };
}

/// Returns the number of a new [`operation_span!`].
pub fn next_operation_id() -> u64 {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    NEXT_ID.fetch_add(1, Ordering::Relaxed)
}

/// A future for the result of a task. The task goes on if its handle is dropped.
#[derive(Debug)]
pub struct TaskHandle<T> {
    handle: JoinHandle<ErasedOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T> TaskHandle<T> {
    /// Returns a handle that can only cancel the task, at its next `await`.
    #[must_use]
    pub fn abort_handle(&self) -> AbortHandle {
        self.handle.abort_handle()
    }
}

impl<T: 'static> Future for TaskHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.handle
            .poll_unpin(context)
            .map_ok(|output| *output.downcast().expect("the task has returned a `T`"))
    }
}

/// Runs a future as a task of the current runtime.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> TaskHandle<T> {
    TaskHandle {
        handle: spawn_erased(erase_future(Box::pin(work))),
        output: PhantomData,
    }
}

/// Runs blocking work on a thread of the current runtime.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> TaskHandle<T> {
    TaskHandle {
        handle: spawn_blocking_erased(Box::new(move || Box::new(work()))),
        output: PhantomData,
    }
}

fn erase_future<T: Send + 'static>(
    work: BoxFuture<'static, T>,
) -> BoxFuture<'static, ErasedOutput> {
    Box::pin(async move { Box::new(work.await) as ErasedOutput })
}

fn spawn_erased(work: BoxFuture<'static, ErasedOutput>) -> JoinHandle<ErasedOutput> {
    tokio::spawn(work.in_current_span())
}

fn spawn_blocking_erased(
    work: Box<dyn FnOnce() -> ErasedOutput + Send>,
) -> JoinHandle<ErasedOutput> {
    let span = Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_handle_gives_the_result_the_panic_or_the_cancellation() {
        assert_eq!(spawn(async { "text" }).await.unwrap(), "text");
        assert_eq!(spawn_blocking(|| vec![7]).await.unwrap(), [7]);

        let panicked = spawn_blocking::<u8>(|| panic!("planted"));
        assert!(panicked.await.unwrap_err().is_panic());

        let endless = spawn(std::future::pending::<()>());
        endless.abort_handle().abort();
        assert!(endless.await.unwrap_err().is_cancelled());
    }
}
