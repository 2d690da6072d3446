//! Runs the shell scripts of tests, so that every command in them can fail the test.

use std::path::Path;
use std::process::Command;

use testkit::ignored_failures::check_script;

use super::run;

/// Runs a script in `dir`, asserts success, and returns the standard output.
#[track_caller]
pub fn sh(dir: &Path, script: &str) -> String {
    run(shell_command(script).current_dir(dir))
}

/// Returns the command that runs a script, for a test that sets variables or expects a failure.
#[track_caller]
pub fn shell_command(script: &str) -> Command {
    let [bash, arguments @ ..] = shell_words(script);
    let mut command = Command::new(bash);
    command.args(arguments);
    command
}

/// Returns the command line that runs a script, for a wrapper such as `timeout`. A failure ends the
/// script, also in a pipe or in `$(...)`. Panics if the script has a line whose failure bash would ignore.
#[track_caller]
pub fn shell_words(script: &str) -> [&str; 7] {
    check_script(script);
    [
        "bash",
        "-euo",
        "pipefail",
        "-O",
        "inherit_errexit",
        "-c",
        script,
    ]
}
