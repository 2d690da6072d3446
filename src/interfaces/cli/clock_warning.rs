//! Warns before a command selects by time while the clocks of the cell disagree.

use std::io::{self, Write};

use super::output::sanitize;
use crate::base::commit_time::CLOCK_WARNING_PREFIX;
use crate::base::{calendar, clock};
use crate::control::client::ControlClient;
use crate::control::failure::CommandResult;

/// Prints the node's warnings about clocks if one of `revisions` is a time.
pub(super) fn warn_of_clocks<'a>(
    client: &mut ControlClient,
    revisions: impl IntoIterator<Item = &'a String>,
) -> CommandResult<()> {
    let now_ms = clock::now_ns() / 1_000_000;
    if (revisions.into_iter()).any(|it| calendar::parse(it, now_ms).is_some()) {
        let warnings = client.status()?.warnings;
        for warning in warnings
            .iter()
            .filter(|it| it.starts_with(CLOCK_WARNING_PREFIX))
        {
            let warning = sanitize(warning);
            let _ = writeln!(io::stderr(), "warning: times may be wrong: {warning}");
        }
    }
    Ok(())
}
