//! Steps that store a large content as a git blob, and that convert such blobs into large files.
//!
//! The ledger owes for such a content what it owes for a large file, because any conversion may have made it one.

use super::files::{commit, refuse};
use super::{Step, StepResult, require, violate};
use crate::whole_cell::cell::Cell;
use crate::whole_cell::content::ContentId;
use crate::whole_cell::ledger::{Node, is_below};

/// Writes a large content under a rule that keeps it in git, and takes the rule back.
pub(super) fn write_blob(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let (directory, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
    let attributes = format!("{directory}.gitattributes");
    let rule = format!("/{name} large=64M\n");
    // The rule of another node may hide this one.
    let is_only_rule = cell.ledger.is_quiet(node, &attributes);
    cell.ledger.note_change(node, &attributes);
    cell.folder(node)
        .write_durably(&attributes, rule.as_bytes())
        .map_err(refuse)?;
    cell.wait_committed(node)?;

    let content = cell.ledger.contents.create(true);
    cell.ledger.blobs.insert(content);
    commit(cell, node, path, content)?;

    cell.folder(node).remove(&attributes).map_err(refuse)?;
    cell.wait_committed(node)?;
    if is_only_rule {
        cell.ledger.unconverted.insert(content);
    }
    Ok(())
}

/// Counts the files that a conversion would take, or returns `None` if the node does not say.
fn count_convertible(cell: &Cell, node: Node, argument: &str) -> Option<u64> {
    let args = [
        "volume",
        "convert",
        argument,
        "--dry-run",
        "--force",
        "--json",
    ];
    cell.run(node, &args).json()["files"].as_u64()
}

pub(super) fn convert(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    require(!cell.ledger.blobs.is_empty() && cell.folder(node).exists(path))?;
    let list_files = |cell: &Cell| {
        let mut files = cell.list_folder(node);
        files.retain(|file, _| is_below(file, path));
        files
    };
    let files = list_files(cell);
    let is_quiet = cell.ledger.is_quiet(node, path);
    // A copy or a restore may have stored the content as a large file.
    let is_blob = |content: &&ContentId| {
        let versions = cell.ledger.versions.iter();
        let twins = versions.filter(|version| version.content == **content);
        cell.ledger.unconverted.contains(*content) && twins.count() == 1
    };
    // An interrupted step or a restore may have left a rule behind.
    let has_rule = ["", "a/", "b/"].iter().any(|directory| {
        let attributes = format!("{directory}.gitattributes");
        cell.folder(node).exists(&attributes) || !cell.ledger.is_quiet(node, &attributes)
    });
    let blob_count = if has_rule {
        0
    } else {
        // A conversion leaves out the files that are in a conflict.
        let all = cell.list_folder(node);
        let is_contested = |file: &String| {
            let prefix = format!("{file}.conflict-");
            file.contains(".conflict-") || all.keys().any(|other| other.starts_with(&prefix))
        };
        let uncontested = files.iter().filter(|(file, _)| !is_contested(file));
        uncontested
            .map(|(_, content)| content)
            .filter(is_blob)
            .count() as u64
    };

    // The node first fetches the commits of the others, so it may convert more than it has shown.
    cell.ledger.unconverted.clear();
    cell.ledger.note_change(node, path);
    let argument = cell.argument(node, path);
    let mut args = vec!["volume", "convert", &argument, "--json"];
    args.extend((step.word(2) == "force").then_some("--force"));
    let reply = cell.run(node, &args);
    reply.accept()?;

    let left = count_convertible(cell, node, &argument);
    let files_after = list_files(cell);
    // A node that dies meanwhile shows no files, and gives no second answer.
    if is_quiet && left.is_some() && !cell.status(node).1.is_null() {
        if reply.json()["converted"].as_u64() < Some(blob_count) || left != Some(0) {
            let evidence = format!("{blob_count} before, {left:?} after. {}", reply.text());
            return violate("a conversion leaves a blob", evidence);
        }
        if files_after != files {
            let evidence = format!("{files:?} became {files_after:?}");
            return violate("a conversion changes the folder", evidence);
        }
    }
    Ok(())
}
