//! A step with a file that is large enough for an early upload and for a change and an append in place.
//!
//! The ledger tells contents apart by their lengths, so the file lives in a volume of its own.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use super::files::create_content;
use super::{Interruption, Step, StepResult, require, violate};
use crate::whole_cell::cell::{Cell, Reply};
use crate::whole_cell::ledger::Node;

const MIB: usize = 1 << 20;

fn write_slowly(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = File::create(path)?;
    for (index, part) in bytes.chunks(MIB).enumerate() {
        file.write_all_at(part, (index * MIB) as u64)?;
    }
    // The node looks for growing files four times a second.
    std::thread::sleep(Duration::from_millis(400));
    Ok(())
}

fn write_versions(cell: &Cell, node: Node, dir: &Path, [old, new]: [&[u8]; 2]) -> StepResult {
    let path = dir.join("huge");
    let folder = dir.to_str().expect("UTF-8");
    let refuse = |error: io::Error| Interruption::Refused(error.to_string());
    write_slowly(&path, old).map_err(refuse)?;
    cell.run(node, &["sync", folder, "--level", "1"]).accept()?;
    let opened = File::options().read(true).write(true).open(path);
    let file = opened.map_err(refuse)?;
    for changed in [MIB..MIB + 10, old.len()..new.len()] {
        let at = changed.start as u64;
        file.write_all_at(&new[changed], at).map_err(refuse)?;
    }
    drop(file);
    cell.run(node, &["sync", folder, "--level", "1"])
        .accept()
        .map(drop)
}

/// The writer must serve the changed file. Another node may still serve the first version, or none.
pub(super) fn write_and_edit(cell: &mut Cell, step: &Step) -> StepResult {
    require(!cell.lab.has_slow_links())?;
    cell.lab.programs()?;
    let node = step.node(0);
    let volume = format!("huge{}", create_content(cell, "small"));
    let old = testkit::fresh_noise(33 * MIB);
    let mut new = old.clone();
    new[MIB..MIB + 10].copy_from_slice(b"a new part");
    new.extend_from_slice(b"a new end");
    let dir = cell.lab.programs()?.cluster.mount_point(&volume);
    let folder = dir.to_str().expect("UTF-8");
    cell.run(node, &["volume", "create", &volume]).accept()?;
    cell.run(node, &["mount", folder, "--volume", &volume])
        .accept()?;
    let written = write_versions(cell, node, &dir, [&old, &new]);
    cell.run(node, &["umount", folder]).accept()?;
    written?;
    for reader in cell.reachable_from(node) {
        let server = cell.find_server_of(reader, &volume)?;
        let url = format!("{server}/v1/files/{volume}/huge");
        let mut curl = cell.lab.programs()?.client(reader, "curl");
        let reply = Reply::of(curl.args(["-sS", "--fail", "--max-time", "20", &url]));
        if reply.is_ok() && reply.stdout != new && (reader == node || reply.stdout != old) {
            return violate("a huge file has wrong content", format!("n{reader}"));
        }
    }
    cell.run(node, &["volume", "remove", &volume, "--yes"])
        .accept()
        .map(drop)
}
