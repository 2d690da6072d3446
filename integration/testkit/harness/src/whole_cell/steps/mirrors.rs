//! Steps for a mirror and its git server.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::files::{commit, create_content};
use super::{Interruption, Step, StepResult, require, violate};
use crate::SOON;
use crate::git::{commit_all, git, rev};
use crate::mirrors::{serve_git, server_repository};
use crate::observers::BackgroundProcess;
use crate::whole_cell::cell::{Cell, MACHINES, PATIENCE, Reply, eventually, items};
use crate::whole_cell::ledger::Node;
use crate::whole_cell::program_lab::ProgramLab;

/// A git server on a machine of its own.
#[derive(Debug)]
pub struct MirrorServer {
    _process: BackgroundProcess,
    repository: PathBuf,
    url: String,
    pulls: bool,
    /// Whether the mirror has worked, and no step has since given it a right to fail.
    pub(super) must_follow: bool,
}

impl MirrorServer {
    fn start(lab: &ProgramLab) -> Self {
        let [nsenter, namespace] = lab.net.nsenter_prefix(MACHINES + 1);
        let ip = lab.net.ip(MACHINES + 1);
        Self {
            repository: server_repository(&lab.cluster, "main"),
            _process: serve_git(
                &lab.cluster,
                Command::new(nsenter).arg(namespace),
                &ip,
                9418,
            ),
            url: format!("git://{ip}:9418/a.git"),
            pulls: false,
            must_follow: false,
        }
    }

    fn switch(&self, is_on: bool) -> StepResult {
        let on = &self.repository;
        let off = &self.repository.with_extension("off");
        let (from, to) = if is_on { (off, on) } else { (on, off) };
        require(fs::rename(from, to).is_ok())
    }

    /// Adds the mirror, or starts a round if it exists.
    fn add_to(&self, cell: &Cell, node: Node) -> Reply {
        let mut args = vec!["mirror", "add", &self.url, "--push", "--interval=1s"];
        args.extend(self.pulls.then_some("--pull"));
        cell.run(node, &args)
    }
}

/// Returns the state of the mirror, or `None` if the node knows no mirror.
fn read_state(cell: &Cell, node: Node) -> Option<String> {
    let list = cell.run(node, &["mirror", "list", "--json"]).json();
    let mirror = items(&list["mirrors"]).first()?;
    mirror["state"].as_str().map(str::to_owned)
}

pub(super) fn add(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let lab = cell.lab.programs()?;
    let is_first = cell.mirror.is_none();
    let mut server = cell
        .mirror
        .take()
        .unwrap_or_else(|| MirrorServer::start(lab));
    let pulls = step.word(1) == "both";
    server.must_follow &= pulls == server.pulls;
    server.pulls = pulls;
    let reply = server.add_to(cell, node);
    let mut state = None;
    if reply.is_ok() {
        eventually(cell.add_link_time(PATIENCE), || {
            state = read_state(cell, node);
            state.as_deref() != Some("waiting")
        });
    }
    // An absent member could cut or purge without knowing of the mirror.
    let is_whole = cell.reachable_from(node) == cell.members();
    // A git daemon takes no large files, which leaves the mirror incomplete.
    let is_working = matches!(state.as_deref(), Some("ok" | "incomplete"));
    server.must_follow |= is_first && is_whole && is_working;
    cell.mirror = Some(server);
    reply.accept().map(drop)
}

pub(super) fn remove(cell: &mut Cell, step: &Step) -> StepResult {
    let server = cell.mirror.as_mut().ok_or(Interruption::Skipped)?;
    server.must_follow = false;
    let url = server.url.clone();
    let reply = cell.run(step.node(0), &["mirror", "remove", &url]);
    reply.accept().map(drop)
}

/// Switches the server off or on, or lets a colleague push a commit to it.
pub(super) fn change_server(cell: &mut Cell, step: &Step) -> StepResult {
    let server = cell.mirror.as_ref().ok_or(Interruption::Skipped)?;
    match step.word(0) {
        "commit" => push_as_colleague(cell).map(drop),
        word => server.switch(word == "on"),
    }
}

/// Pushes a new file to the server. Returns the clone and the file's name.
fn push_as_colleague(cell: &mut Cell) -> StepResult<(PathBuf, String)> {
    let clone = cell.scratch();
    let top = cell.lab.path("");
    let server = cell.mirror.as_mut().ok_or(Interruption::Skipped)?;
    let tip = rev(&server.repository, "main").ok_or(Interruption::Skipped)?;
    server.must_follow &= server.pulls;
    let source = server.repository.display().to_string();
    git(&top, &["clone", "-q", "--no-local", &source, "scratch"]);
    let name = format!("colleague-{tip}");
    fs::write(clone.join(&name), "hello\n").expect("written");
    commit_all(&clone, "Add a greeting");
    // The mirror may have pushed meanwhile.
    cell.lab
        .programs()?
        .git(1, &clone, &["push", "-q"])
        .accept()?;
    Ok((clone, name))
}

/// Lets a colleague push a file, and take the commit back by force once the folder shows the file.
pub(super) fn roll_back(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let is_pulling = |mirror: &MirrorServer| mirror.pulls && mirror.must_follow;
    require(cell.mirror.as_ref().is_some_and(is_pulling))?;
    require(cell.reachable_from(node) == cell.running())?;
    let (clone, name) = push_as_colleague(cell)?;
    let server = cell.mirror.as_ref().expect("a server");
    let file = cell.mounted_path(node, &name)?;
    let patience = cell.add_link_time(SOON);
    server.add_to(cell, node).accept()?;
    if !eventually(patience, || file.exists()) {
        return Err(Interruption::Refused("the mirror does not pull".to_owned()));
    }
    // The lease fails if the mirror has pushed meanwhile, so only the colleague's commit is dropped.
    let rollback = ["push", "-q", "--force-with-lease", "origin", "HEAD~:main"];
    cell.lab.programs()?.git(1, &clone, &rollback).accept()?;
    server.add_to(cell, node).accept()?;
    let has_followed = eventually(patience, || !file.exists());
    if has_followed && rev(&server.repository, &format!("main:{name}")).is_none() {
        return Ok(());
    }
    let list = cell.run(node, &["mirror", "list"]);
    violate("a forced push on the server is not respected", list.text())
}

/// Checks that a new commit of a settled cell reaches the server. A mirror with a right to fail is excused only
/// while it says that it fails.
pub fn check_mirror_follows(cell: &mut Cell) -> StepResult {
    let Some(must_follow) = cell.mirror.as_ref().map(|mirror| mirror.must_follow) else {
        return Ok(());
    };
    let node = cell.members()[0];
    if !must_follow && read_state(cell, node).is_none() || cell.may_have_full_quota() {
        return Ok(());
    }
    let content = create_content(cell, "small");
    commit(cell, node, "last", content)?;
    let server = cell.mirror.as_ref().expect("a server");
    let _ = server.switch(true);
    // A failing mirror pauses for minutes between its rounds.
    let added = server.add_to(cell, node);
    let has_followed = || rev(&server.repository, "main:last").is_some();
    let is_excused = || !must_follow && read_state(cell, node).as_deref() == Some("failing");
    if eventually(SOON, || has_followed() || is_excused()) {
        return Ok(());
    }
    let list = cell.run(node, &["mirror", "list"]);
    violate(
        "a mirror stays behind",
        format!("{} {}", added.text(), list.text()),
    )
}
