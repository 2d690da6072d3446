//! Logging to standard error. A background node's standard error is `<state>/log`.

use std::io::{self, Write};

use cellfs_base::config::{LogFormat, NodeOptions};
use cellfs_control::failure::{CommandError, CommandResult};
use tracing_subscriber::EnvFilter;

use super::output::sanitize_lines;

/// The consensus library logs an error for each message to an absent voter. A filter that names it overrides this.
const QUIET_LIBRARIES: &str = "openraft=off";

pub(super) fn parse_filter(options: &NodeOptions) -> CommandResult<EnvFilter> {
    let directives = format!("{QUIET_LIBRARIES},{}", options.log);
    EnvFilter::try_new(directives).map_err(|e| {
        CommandError::usage(format!("--log {}: {e}", options.log))
            .hint("for example: --log debug, or --log warn,cellfs=debug")
    })
}

/// Standard error without control characters, because the log names files, and is read on terminals.
struct PlainStderr;

impl Write for PlainStderr {
    /// The subscriber writes each event in one piece.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = sanitize_lines(&String::from_utf8_lossy(event));
        io::stderr().write_all(text.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts logging for this process.
pub(super) fn start(options: &NodeOptions) -> CommandResult<()> {
    let filter = parse_filter(options)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| PlainStderr)
        // On a full disk, the subscriber would report the error to the same file and panic.
        .log_internal_errors(false)
        .with_ansi(false);
    let _the_first_node_of_a_process_decides = match options.log_format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cellfs_base::jobs::{self, Jobs};
    use cellfs_base::tasks;
    use tracing::Dispatch;

    #[tokio::test]
    async fn lines_of_a_job_name_the_job_on_every_task_and_thread() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter("info,cellfs::operation=debug")
            .with_writer(Arc::new(log.reopen().unwrap()))
            .finish();
        let dispatch = Dispatch::new(subscriber);
        let _default = tracing::dispatcher::set_default(&dispatch);

        let job = Jobs::default().spawn("sample", move || {
            let dispatch = dispatch.clone();
            async move {
                tasks::spawn(async { tracing::info!("on a task") })
                    .await
                    .unwrap();
                let write = move || {
                    tracing::dispatcher::with_default(&dispatch, || tracing::info!("on a thread"));
                };
                jobs::run_blocking(write).await.unwrap();
            }
        });
        job.await.unwrap();

        let text = std::fs::read_to_string(log.path()).unwrap();
        let in_job = |line: &&str| line.contains(" job{id=") && line.contains("name=\"sample\"");
        assert_eq!(text.lines().filter(in_job).count(), 2, "{text}");
    }
}
