//! Remembers the threads that a panic has ended, so that the node's health can name them.
//!
//! Tasks are left out, because [`crate::jobs`] supervises the lasting ones, and any other task's
//! panic fails only its request. Threads: any.

use std::sync::{Mutex, Once};

use crate::sync::lock;

/// The name of the runtime's threads, which outlive a panic of their task.
pub const RUNTIME_THREAD: &str = "cellfs-io";
const PANICS_MAX: usize = 10;

static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Begins to record panics. Further calls do nothing.
pub fn watch() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let thread = std::thread::current();
            let name = thread.name().unwrap_or("without a name");
            let mut panics = lock(&PANICS);
            if name != RUNTIME_THREAD && panics.len() < PANICS_MAX {
                let why = panic.payload_as_str().unwrap_or("no message");
                panics.push(format!("thread {name} was stopped by a bug: {why}"));
            }
            drop(panics);
            print(panic);
        }));
    });
}

/// Describes each recorded panic.
#[must_use]
pub fn list() -> Vec<String> {
    lock(&PANICS).clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_panic_of_a_thread_is_listed_and_that_of_a_task_is_not() {
        watch();
        for name in ["doomed", RUNTIME_THREAD] {
            let thread = std::thread::Builder::new().name(name.to_owned());
            let ended = thread.spawn(|| panic!("on purpose")).unwrap().join();
            assert!(ended.is_err());
        }
        let mut listed = list();
        listed.retain(|panic| panic.ends_with("on purpose"));
        assert_eq!(listed, ["thread doomed was stopped by a bug: on purpose"]);
    }
}
