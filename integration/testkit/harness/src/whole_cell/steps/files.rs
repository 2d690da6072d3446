//! Steps that store content: in the folder, over HTTP, with git, by id, and in a local file.

use std::fs;
use std::io;
use std::process::Command;
use std::time::{Duration, Instant};

use super::copies::check_level;
use super::{Interruption, Step, StepResult, require, violate};
use crate::whole_cell::cell::{Cell, LOCAL_FILE, Reply};
use crate::whole_cell::content::ContentId;
use crate::whole_cell::disks::write_durably;
use crate::whole_cell::ledger::{Duty, Node, Place, Version};

/// How long a step waits for the content of a file that it wants to copy.
const COPY_TIME: Duration = Duration::from_secs(5);
/// A temporary file that lives longer than a second may be replicated.
const SAVE_TIME: Duration = Duration::from_millis(800);

pub fn create_content(cell: &mut Cell, size: &str) -> ContentId {
    cell.ledger.contents.create(size == "large")
}

pub fn refuse(error: io::Error) -> Interruption {
    Interruption::Refused(error.to_string())
}

/// Writes and syncs a file of the folder. Returns the index of the version.
pub fn store(cell: &mut Cell, node: Node, path: &str, content: ContentId) -> StepResult<usize> {
    let place = Place::Folder(path.to_owned());
    let version = cell.ledger.attempt(node, place, content);
    let bytes = cell.ledger.contents.bytes(content);
    cell.folder(node)
        .write_durably(path, &bytes)
        .map_err(refuse)?;
    cell.ledger.acknowledge(version);
    Ok(version)
}

/// Writes a file and waits for its commit, without which the next write would leave no old version.
pub fn commit(cell: &mut Cell, node: Node, path: &str, content: ContentId) -> StepResult {
    let version = store(cell, node, path, content)?;
    let committed = cell.wait_committed(node);
    cell.ledger.versions[version].lacks_commit = committed.is_err();
    committed
}

/// Returns the content that a node can read at a path.
pub(super) fn read(cell: &Cell, node: Node, path: &str) -> StepResult<ContentId> {
    let reply = cell.folder(node).read(path, cell.add_link_time(COPY_TIME));
    let contents = &cell.ledger.contents;
    let content = contents.find_by_length(reply.stdout.len() as u64);
    let content = content.filter(|_| reply.is_ok());
    let content = content.ok_or(Interruption::Skipped)?;
    require(reply.stdout == contents.bytes(content))?;
    Ok(content)
}

pub(super) fn write(cell: &mut Cell, step: &Step) -> StepResult {
    let content = create_content(cell, step.word(2));
    commit(cell, step.node(0), step.word(1), content)
}

/// Interrupts the node's transfers, and writes during the pause.
pub(super) fn write_paused(cell: &mut Cell, step: &Step) -> StepResult {
    cell.run(step.node(0), &["node", "pause"]).accept()?;
    let written = write(cell, step);
    cell.run(step.node(0), &["node", "resume"]).accept()?;
    written
}

pub(super) fn write_and_kill(cell: &mut Cell, step: &Step) -> StepResult {
    let content = create_content(cell, step.word(2));
    let version = store(cell, step.node(0), step.word(1), content)?;
    cell.kill(step.node(0));
    cell.ledger.versions[version].has_true_time = false;
    Ok(())
}

/// Adds a line to a small file, so that the new version contains the text of the old one.
pub(super) fn append(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let base = read(cell, node, path)?;
    require(!cell.ledger.contents.is_large(base))?;
    let content = cell.ledger.contents.extend(base);
    commit(cell, node, path, content)
}

pub(super) fn copy(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let target = step.word(2);
    let content = read(cell, node, step.word(1))?;
    // Writing the same bytes is no edit, and loses against a concurrent deletion.
    require(cell.list_folder(node).get(target) != Some(&content))?;
    commit(cell, node, target, content)
}

pub(super) fn delete(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    require(cell.folder(node).exists(path))?;
    cell.ledger.replace(node, path);
    cell.folder(node).remove(path).map_err(refuse)?;
    cell.wait_committed(node)
}

/// Uploads a content over HTTP.
pub(super) fn upload(cell: &Cell, node: Node, route: &str, id: ContentId) -> StepResult<Reply> {
    cell.call_http(node, "PUT", route, &cell.ledger.contents.bytes(id))
}

pub(super) fn put(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let level = step.word(3);
    let content = create_content(cell, step.word(2));
    let place = Place::Folder(path.to_owned());
    let version = cell.ledger.attempt(node, place, content);
    let timeout = cell.format_timeout(3);
    let route = format!("/v1/files/cell/{path}?consistency={level}&timeout={timeout}");
    let reply = upload(cell, node, &route, content)?;
    // A write that misses its level is still durable on this node.
    let report = &reply.json()["replicas"];
    if report.is_object() {
        cell.ledger.acknowledge(version);
        fetch_forwarded(cell, node, path)?;
        cell.wait_committed(node)?;
    }
    reply.accept()?;
    check_level(cell, "an HTTP write", content, report)
}

/// The ledger expects an author to have its write, but a write in an ordered directory goes to the holder of the lease.
/// A read brings the write back.
fn fetch_forwarded(cell: &Cell, node: Node, path: &str) -> StepResult {
    if cell.has_ordered {
        cell.call_http(node, "HEAD", &format!("/v1/files/cell/{path}"), b"")?;
    }
    Ok(())
}

/// Writes two files in one HTTP batch, after the same batch has failed for a false condition.
pub(super) fn batch(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(step.word(1) != step.word(2))?;
    let mut changes = Vec::new();
    let mut versions = Vec::new();
    for (path, size) in [(step.word(1), step.word(3)), (step.word(2), "small")] {
        let content = create_content(cell, size);
        let base64 = data_encoding::BASE64.encode(&cell.ledger.contents.bytes(content));
        changes.push(serde_json::json!({ "op": "write", "path": path, "base64": base64 }));
        versions.push((Place::Folder(path.to_owned()), content));
    }
    let send = |cell: &mut Cell, changes: &[serde_json::Value]| -> StepResult<Reply> {
        let json = serde_json::json!({ "changes": changes }).to_string();
        cell.call_http(node, "POST", "/v1/batch/cell", json.as_bytes())
    };
    let mut doomed = changes.clone();
    doomed[1]["if_match"] = "none".into();
    assert!(
        !send(cell, &doomed)?.is_ok(),
        "a false condition has passed"
    );
    let attempt = |(place, content)| cell.ledger.attempt(node, place, content);
    let versions: Vec<_> = versions.into_iter().map(attempt).collect();
    send(cell, &changes)?.accept()?;
    for version in versions {
        cell.ledger.acknowledge(version);
    }
    fetch_forwarded(cell, node, step.word(1))?;
    fetch_forwarded(cell, node, step.word(2))?;
    cell.wait_committed(node)
}

/// Pushes a new branch with one file. git-lfs carries a large one.
pub(super) fn push(cell: &mut Cell, step: &Step) -> StepResult {
    cell.lab.programs()?;
    let node = step.node(0);
    let path = step.word(1).to_owned();
    let content = create_content(cell, step.word(2));
    let url = cell.run(node, &["volume", "url", "--write"]).accept()?;
    let clone = cell.scratch();
    let name = format!("side{content}");
    write_durably(&clone.join(&path), &cell.ledger.contents.bytes(content)).expect("written");
    if cell.ledger.contents.is_large(content) {
        let rule = format!("{path} filter=lfs diff=lfs merge=lfs -text\n");
        fs::write(clone.join(".gitattributes"), rule).expect("written");
    }
    for args in [
        &["init", "-q", "-b", &name][..],
        &["lfs", "install", "--local"],
        &["remote", "add", "origin", &url],
        &["add", "-A"],
        &["commit", "-q", "-m", "Add a file"],
    ] {
        let reply = cell.lab.programs()?.git(node, &clone, args);
        assert!(reply.is_ok(), "git {args:?}: {}", reply.text());
    }
    let pushed = cell
        .lab
        .programs()?
        .git(node, &clone, &["push", "-q", "origin", &name]);
    let version = cell
        .ledger
        .attempt(node, Place::Branch { name, path }, content);
    pushed.accept()?;
    cell.ledger.acknowledge(version);
    Ok(())
}

fn store_object(cell: &mut Cell, node: Node, content: ContentId, way: &str) -> StepResult {
    let version = cell
        .ledger
        .attempt(node, Place::Object(String::new()), content);
    let id = if way == "http" {
        let reply = upload(cell, node, "/v1/objects", content)?;
        reply.accept()?;
        reply.json()["id"].as_str().expect("an id").to_owned()
    } else {
        cell.run(node, &["object", "add", &cell.stage(content)])
            .accept()?
    };
    cell.ledger.versions[version].place = Place::Object(id);
    cell.ledger.acknowledge(version);
    Ok(())
}

pub(super) fn add_object(cell: &mut Cell, step: &Step) -> StepResult {
    let content = create_content(cell, step.word(1));
    store_object(cell, step.node(0), content, step.word(2))
}

/// Stores the content of a file by id too.
pub(super) fn add_file(cell: &mut Cell, step: &Step) -> StepResult {
    let content = read(cell, step.node(0), step.word(1))?;
    // Clocks would decide between a second addition and a concurrent removal.
    let is_same =
        |version: &Version| version.content == content && matches!(version.place, Place::Object(_));
    require(!cell.ledger.versions.iter().any(is_same))?;
    store_object(cell, step.node(0), content, "command")
}

/// Removes the oldest object.
pub(super) fn remove_object(cell: &mut Cell, step: &Step) -> StepResult {
    let id = cell.ledger.kept().find_map(|version| match &version.place {
        Place::Object(id) => Some(id.clone()),
        _ => None,
    });
    let id = id.ok_or(Interruption::Skipped)?;
    cell.ledger
        .release(|version| version.place == Place::Object(id.clone()));
    let reply = cell.run(step.node(0), &["object", "rm", &id]);
    reply.accept().map(drop)
}

pub(super) fn write_local(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let folder = cell.folder(node);
    require(folder.exists(".cellfsignore") && !folder.exists(LOCAL_FILE))?;
    let content = create_content(cell, "small");
    let version = cell.ledger.attempt(node, Place::Local, content);
    folder
        .write_durably(LOCAL_FILE, &cell.ledger.contents.bytes(content))
        .map_err(refuse)?;
    cell.ledger.acknowledge(version);
    Ok(())
}

/// Appends a line to the local file with `sed -i`, which saves through a temporary file.
pub(super) fn sed_local(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = cell.mounted_path(node, LOCAL_FILE)?;
    let base = read(cell, node, LOCAL_FILE)?;
    let is_own = |version: &Version| version.place == Place::Local && version.author == node;
    let was_secret = cell
        .ledger
        .kept()
        .any(|version| is_own(version) && version.content == base);
    let contents = &mut cell.ledger.contents;
    let content = contents.extend(base);
    let line = contents.bytes(content).split_off(contents.length(base));
    let script = format!("$a {}", String::from_utf8_lossy(&line).trim_end());
    let version = cell.ledger.attempt(node, Place::Local, content);
    let began = Instant::now();
    let reply = Reply::of(Command::new("sed").args(["-i", &script]).arg(path));
    if began.elapsed() > SAVE_TIME {
        cell.ledger.release(is_own);
    } else if !reply.is_ok() {
        return violate("sed cannot save a local file", reply.text());
    } else if was_secret {
        cell.ledger.versions[version].duty = Duty::Keep;
    }
    reply.accept().map(drop)
}
