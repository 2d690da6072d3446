//! Logging to standard error. A background node's standard error is `<state>/log`.

use std::io;

use tracing_subscriber::EnvFilter;

use crate::base::config::{LogFormat, NodeOptions};
use crate::control::failure::{CommandError, CommandResult};

/// Starts logging for this process.
pub(super) fn start(options: &NodeOptions) -> CommandResult<()> {
    let filter = EnvFilter::try_new(&options.log).map_err(|e| {
        CommandError::usage(format!("--log {}: {e}", options.log))
            .hint("for example: --log debug, or --log warn,cellfs=debug")
    })?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        // On a full disk, the subscriber would report the error to the same file and panic.
        .log_internal_errors(false)
        .with_ansi(false);
    let started = match options.log_format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    started.map_err(|e| CommandError::bug(format!("logging was started twice: {e}")))
}
