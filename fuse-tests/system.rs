//! The folder under conditions that the operating system sets: limits, unusual disks, signals and
//! mount options. The programs that use the folder are in `programs/system_calls.py`.

mod calls;
mod disks;
mod fstab;
mod levels;
mod mounting;
mod synchronous;

use std::path::Path;
use std::process::Command;

use harness::{run, tool};

/// Runs one function of `programs/system_calls.py` and fails if the function does.
fn scenario(name: &str, dirs: &[&Path]) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuse-tests/programs/system_calls.py");
    run(Command::new(tool("python3"))
        .arg(script)
        .arg(name)
        .args(dirs));
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}
