//! The checks that several steps share, and those that end every sequence.

use std::panic::catch_unwind;
use std::time::Duration;

use serde_json::Value;

use super::cell::{
    Cell, LOCAL_FILE, Listing, MACHINES, PATIENCE, RESTRICTED_VOLUME, Reply, eventually, items,
    name_of,
};
use super::content::ContentId;
use super::disks::DiskScan;
use super::ledger::{Duty, Node, Place, Version, is_below};
use super::steps::ordering::recover_voters;
use super::steps::{
    Interruption, StepResult, check_mirror_follows, check_repository, check_store, read_policy,
    review_limits, violate,
};
use crate::{SOON, git};

/// How long a received commit may stay in the journal, where a scan cannot read it.
const PACKING_TIME: Duration = Duration::from_secs(30);
/// How long a scan that misses chunks is repeated. A longer wait would let late copies pass.
const RESCAN_TIME: Duration = Duration::from_secs(1);
/// How long a settled cell may fail to read content that is on one of its disks.
const READ_TIME: Duration = Duration::from_secs(60);
/// How long a node may keep the overlay file of a committed version.
const OVERLAY_TIME: Duration = Duration::from_secs(15);

pub fn describe(version: &Version) -> String {
    let content = version.content;
    let place = &version.place;
    let author = version.author;
    format!("content {content} at {place:?}, written on n{author}")
}

/// Returns the first of `contents` that is whole on fewer than `copies` disks of `nodes`.
pub fn find_missing(
    cell: &Cell,
    contents: &[ContentId],
    nodes: &[Node],
    copies: usize,
) -> Option<ContentId> {
    let all = &cell.ledger.contents;
    let (large, small): (Vec<ContentId>, _) =
        contents.iter().partition(|content| all.is_large(**content));
    for (mut missing, time) in [(large, RESCAN_TIME), (small, PACKING_TIME)] {
        let mut look = || {
            if !missing.is_empty() {
                let scans: Vec<_> = nodes.iter().map(|node| cell.scan(*node)).collect();
                let count = |id| scans.iter().filter(|scan| scan.has_all_of(id, all)).count();
                missing.retain(|content: &ContentId| count(*content) < copies);
            }
            missing.is_empty()
        };
        // A copy that moves between two disks can escape one round of scans.
        if !look() && !eventually(time, look) {
            return missing.first().copied();
        }
    }
    None
}

/// Checks that the disks of `nodes` have everything that the cell owes. `kind` begins the violation.
pub fn check_disks(cell: &Cell, nodes: &[Node], kind: &str, said: &str) -> StepResult {
    let shared = || {
        cell.ledger
            .kept()
            .filter(|version| version.place != Place::Local)
    };
    let contents: Vec<_> = shared().map(|version| version.content).collect();
    let Some(missing) = find_missing(cell, &contents, nodes, 1) else {
        return Ok(());
    };
    let version = shared()
        .find(|version| version.content == missing)
        .expect("listed");
    violate(
        &format!("{kind} {}", cell.ledger.classify(version)),
        format!("{} is on no disk of {nodes:?}. {said}", describe(version)),
    )
}

/// Checks property 3 if the node shows all purges as done. Returns whether it does.
pub fn check_purges(cell: &Cell, node: Node) -> StepResult<bool> {
    let purges = cell.ledger.purges.iter();
    let purges = purges.filter(|purge| purge.known_by.contains(&node));
    let purged: Vec<_> = purges
        .flat_map(|purge| &purge.must_vanish)
        .copied()
        .collect();
    if purged.is_empty() {
        return Ok(true);
    }
    let report = cell.run(node, &["volume", "purge", "--json"]).json();
    let states = || {
        items(&report["purges"])
            .iter()
            .flat_map(|purge| items(&purge["nodes"]))
    };
    if states().next().is_none() || states().any(|node| node["state"] != "done") {
        return Ok(false);
    }
    for member in cell.members() {
        if cell.ledger.newcomers.contains(&member) {
            continue;
        }
        let mut found = None;
        // A pull has the server's commits on disk for a moment before it refuses them.
        let time = cell.mirror.as_ref().map_or(Duration::ZERO, |_| PATIENCE);
        let is_clean = eventually(time, || {
            let scan = cell.scan(member);
            found = purged
                .iter()
                .copied()
                .find(|content| scan.has_part_of(*content));
            found.is_none()
        });
        if let (false, Some(content)) = (is_clean, found) {
            let mut versions = cell.ledger.versions.iter();
            let includes =
                |version: &&Version| cell.ledger.contents.includes(version.content, content);
            let latest = versions.rfind(includes).expect("a version");
            let kind = match latest.place {
                Place::Object(_) => "purged content stays in an object",
                _ if latest.content != content => "purged text stays in a later version",
                _ if cell.mirror.is_some() => "purged content is on a disk of a mirrored cell",
                _ => "purged content is on a disk",
            };
            let scan = cell.scan(member);
            let places = scan.list_places(content);
            let evidence = format!(
                "n{member} has content {content} in {places:?}; {}",
                describe(latest)
            );
            return violate(kind, format!("{evidence}; {report}"));
        }
    }
    Ok(true)
}

/// Checks that no node has the content of another node's local file.
fn check_local_files(cell: &Cell) -> StepResult {
    let local = || {
        cell.ledger
            .kept()
            .filter(|version| version.place == Place::Local)
    };
    for node in cell.members() {
        let mut foreign = local().filter(|version| version.author != node).peekable();
        let scan = foreign.peek().map(|_| cell.scan(node)).unwrap_or_default();
        if let Some(version) = foreign.find(|version| scan.has_part_of(version.content)) {
            let evidence = format!("n{node} has {}", describe(version));
            return violate("a local file reached another node", evidence);
        }
    }
    Ok(())
}

/// Checks that no job on which the safety of content depends has ended or panicked.
fn check_jobs(cell: &Cell, node: Node) -> StepResult {
    let jobs = &cell.status(node).0["jobs"];
    let names = [
        "replication",
        "transfers",
        "placement",
        "promises",
        "handover",
        "expiry",
        "mirrors",
        "upkeep",
    ];
    let runs = |name: &&str| {
        items(jobs)
            .iter()
            .any(|job| job["name"] == *name && job["panics"] == 0)
    };
    match names.into_iter().find(|name| !runs(name)) {
        Some(name) => violate(
            &format!("the job {name} has failed"),
            format!("n{node}: {jobs}"),
        ),
        None => Ok(()),
    }
}

/// Returns what all members must agree on, or `None` while the node has work to do.
fn read_agreement(cell: &Cell, node: Node) -> Option<Value> {
    let (status, volume) = cell.status(node);
    let connected = Cell::list_peers(&status, &["connected"]);
    let is_connected = |member: &Node| *member == node || connected.contains(&name_of(*member));
    // A node that has left by force, unheard, may have announced a commit that it took along.
    let has_absent_peer = !Cell::list_peers(&status, &["unreachable"]).is_empty();
    let is_idle = volume["dirty"] == 0 && (volume["behind"] == 0 || has_absent_peer);
    if !is_idle || !cell.members().iter().all(is_connected) {
        return None;
    }
    let mut agreement = vec![volume["view"].clone()];
    let mut versions = cell.ledger.versions.iter();
    if versions.any(|version| matches!(version.place, Place::Object(_))) {
        let list = cell.run(node, &["object", "list", "--json"]).json();
        agreement.extend(
            items(&list["objects"])
                .iter()
                .map(|object| object["id"].clone()),
        );
    }
    Some(agreement.into())
}

/// Heals the network, starts all members, waits until they agree, and checks the disks.
pub fn settle(cell: &mut Cell) -> StepResult {
    let is_cut = cell.machines.values().any(|machine| machine.is_cut_off);
    for machine in cell.machines.values_mut() {
        machine.is_cut_off = false;
    }
    cell.lab.heal(is_cut);
    let members = cell.members();
    for member in &members {
        match cell.start(*member) {
            // The node runs, but its last change waits for voters that start later.
            Err(Interruption::Refused(_)) => {}
            started => started?,
        }
    }
    let mut policy = None;
    let mut has_agreed = || {
        let Some(first) = read_agreement(cell, members[0]) else {
            return false;
        };
        // The first node is asked again at the end, because one round is no snapshot.
        let mut others = members.iter().rev();
        others.all(|other| read_agreement(cell, *other).as_ref() == Some(&first)) && {
            policy = read_policy(cell, members[0]);
            let mut others = members[1..].iter();
            policy.is_some() && others.all(|other| read_policy(cell, *other) == policy)
        }
    };
    // A change that waits for lost voters stays until a person steps in.
    let agrees = eventually(2 * SOON, &mut has_agreed)
        || recover_voters(cell, members[0]) && eventually(2 * SOON, &mut has_agreed);
    let Some(policy) = policy.filter(|_| agrees) else {
        let statuses = members
            .iter()
            .map(|member| cell.status(*member).0.to_string());
        let policies = members
            .iter()
            .map(|member| cell.run(*member, &["volume", "retention"]).text());
        let evidence = statuses.chain(policies).collect::<Vec<_>>().join("\n");
        return violate("the nodes do not converge", evidence);
    };
    members
        .iter()
        .try_for_each(|member| check_jobs(cell, *member))?;
    cell.ledger.settle(policy);
    cell.has_new_number = false;
    review_limits(cell);
    resolve_doubts(cell);
    // A later policy or purge may end a duty, so losses are not left to the end of the sequence.
    check_disks(cell, &members, "the cell lost", "")?;
    // Reading a large file or an object would make a further copy.
    check_readable(cell, |version| {
        matches!(version.place, Place::Folder(_)) && !cell.ledger.travels_apart(version)
    })?;
    check_local_files(cell)?;
    check_repository(cell)?;
    check_store(cell)?;
    check_purges(cell, members[0]).map(drop)
}

/// Waits until a node has deleted its overlay files of doubtful versions. For some seconds after a commit, the author
/// reads from such a file even if it has given its copy away.
fn wait_for_overlays(cell: &Cell, node: Node) {
    let directory = cell.state(node).join("volumes/cell/overlay");
    eventually(OVERLAY_TIME, || {
        let scan = DiskScan::read(&directory);
        let mut versions = cell.ledger.versions.iter();
        !versions.any(|version| version.duty == Duty::Doubtful && scan.has_part_of(version.content))
    });
}

/// Renews the duty for each doubtful version that a member can read from its own disk.
fn resolve_doubts(cell: &mut Cell) {
    let is_doubtful = |version: &Version| version.duty == Duty::Doubtful;
    for node in cell.members() {
        if !cell.ledger.versions.iter().any(is_doubtful) {
            return;
        }
        wait_for_overlays(cell, node);
        let scan = cell.scan(node);
        let mut reader = Reader::new(node);
        for index in 0..cell.ledger.versions.len() {
            let version = &cell.ledger.versions[index];
            if is_doubtful(version)
                && scan.has_all_of(version.content, &cell.ledger.contents)
                && reader.read(cell, version, Duration::from_secs(3)).is_ok()
            {
                cell.ledger.acknowledge(index);
            }
        }
    }
    cell.ledger.release(is_doubtful);
    cell.apply_expiry();
}

/// Reads versions through one node, in the way that they were stored.
struct Reader {
    node: Node,
    /// The node's history, once an old version has needed it.
    history: Option<Vec<(String, Listing)>>,
}

impl Reader {
    fn new(node: Node) -> Self {
        let history = None;
        Self { node, history }
    }

    /// Returns a path in the node's folder that shows the version.
    fn locate(&mut self, cell: &Cell, version: &Version, path: &str) -> Option<String> {
        let find = |listing: &Listing| {
            let mut files = listing.iter();
            let found = files.find(|file| is_below(file.0, path) && *file.1 == version.content);
            found.map(|file| file.0.clone())
        };
        if !version.is_replaced {
            return find(&cell.list_folder(self.node));
        }
        let node = self.node;
        let history = self.history.get_or_insert_with(|| cell.list_history(node));
        let search = |commits: &[(String, Listing)]| {
            let mut commits = commits.iter();
            commits.find_map(|(id, listing)| Some(format!(".cellfs/at/{id}/{}", find(listing)?)))
        };
        search(history).or_else(|| search(&cell.list_heads(node)))
    }

    fn fetch(&mut self, cell: &Cell, version: &Version, limit: Duration) -> Result<Reply, String> {
        let node = self.node;
        let refused = |why| format!("{why:?}");
        Ok(match &version.place {
            Place::Folder(path) => {
                let shown = self.locate(cell, version, path);
                let unlisted = || {
                    let folder = cell.folder(node).list_lengths("");
                    let commits = self.history.iter().flatten().map(|(id, _)| {
                        let top = format!(".cellfs/at/{id}");
                        (id, cell.folder(node).list_lengths(&top))
                    });
                    let commits = Vec::from_iter(commits);
                    format!("the node does not list the version; it has {folder:?} and {commits:?}")
                };
                let shown = shown.ok_or_else(unlisted)?;
                cell.folder(node).read(&shown, limit)
            }
            Place::Branch { name, path } => {
                let url = cell
                    .run(node, &["volume", "url"])
                    .accept()
                    .map_err(refused)?;
                let clone = cell.scratch();
                let args = [
                    "clone",
                    "-q",
                    "--single-branch",
                    "-b",
                    name,
                    &url,
                    "scratch",
                ];
                let cloned =
                    cell.lab
                        .programs()
                        .map_err(refused)?
                        .git(node, &cell.lab.path(""), &args);
                cloned.accept().map_err(refused)?;
                std::fs::read(clone.join(path)).into()
            }
            Place::Object(id) => cell.run_within(node, &["object", "get", id, "-"], limit),
            Place::Restricted(path) => {
                let route = format!("/v1/files/{RESTRICTED_VOLUME}/{path}");
                cell.call_http(node, "GET", &route, b"").map_err(refused)?
            }
            Place::Local => cell.folder(node).read(LOCAL_FILE, limit),
        })
    }

    fn read(&mut self, cell: &Cell, version: &Version, limit: Duration) -> Result<(), String> {
        let expected = cell.ledger.contents.bytes(version.content);
        let result = self.fetch(cell, version, limit).and_then(|mut reply| {
            // A local file only grows, so it contains all its versions.
            if version.place == Place::Local {
                reply.stdout.truncate(expected.len());
            }
            if reply.is_ok() && reply.stdout == expected {
                return Ok(());
            }
            let length = reply.stdout.len();
            reply.stdout.truncate(200);
            Err(format!(
                "{length} bytes, exit {:?}: {}",
                reply.code,
                reply.text()
            ))
        });
        if result.is_err() {
            self.history = None;
        }
        result
    }
}

/// Checks property 1 for the selected versions of a settled cell.
fn check_readable(cell: &Cell, is_selected: impl Fn(&Version) -> bool) -> StepResult {
    let members = cell.members();
    let mut readers: Vec<_> = members.iter().map(|member| Reader::new(*member)).collect();
    for version in cell.ledger.kept().filter(|version| is_selected(version)) {
        // One member reads each version, and the members take turns. Only some have a restricted one.
        let turn = members[version.content % members.len()];
        let may_read = |reader: &&mut Reader| match version.place {
            Place::Local => reader.node == version.author,
            Place::Restricted(_) => true,
            _ => reader.node == turn,
        };
        let mut error = String::new();
        let is_read = eventually(READ_TIME, || {
            readers.iter_mut().filter(may_read).any(|reader| {
                let result = reader.read(cell, version, READ_TIME);
                result
                    .map_err(|why| error = format!("n{}: {why}", reader.node))
                    .is_ok()
            })
        });
        if !is_read {
            let kind = format!("a member cannot read {}", cell.ledger.classify(version));
            return violate(&kind, format!("{}: {error}", describe(version)));
        }
    }
    Ok(())
}

/// Returns whether a number of copies or a drain that a step has set is still in force in a settled cell.
fn still_has_layout(cell: &Cell) -> bool {
    let has_layout = |member: Node| {
        let report = cell.run(member, &["copies", "--json"]).json();
        let mut nodes = items(&report["nodes"]).iter();
        report["number"] != "all" || nodes.any(|node| node["state"] == "draining")
    };
    cell.has_layout && cell.members().into_iter().any(has_layout)
}

/// Checks that objects and side branches spread as large files do: without a layout, to every node that keeps any.
pub(super) fn check_content_spreads(cell: &Cell) -> StepResult {
    let mut keepers = cell.members();
    let has_layout = still_has_layout(cell);
    keepers.retain(|keeper| cell.machines[keeper].keep != "none" && !has_layout);
    let versions = cell
        .ledger
        .kept()
        .filter(|version| matches!(version.place, Place::Object(_) | Place::Branch { .. }));
    let contents: Vec<_> = versions.map(|version| version.content).collect();
    let mut missing = None;
    eventually(SOON, || {
        missing = find_missing(cell, &contents, &keepers, keepers.len());
        missing.is_none()
    });
    missing.map_or(Ok(()), |content| {
        let evidence = format!("content {content} is not on all of {keepers:?}");
        violate("an object or a side branch does not spread", evidence)
    })
}

/// Stops the nodes, and checks their logs and repositories.
fn check_stopped_nodes(cell: &mut Cell) -> StepResult {
    for node in cell.members() {
        cell.stop(node)?;
        let volumes = std::fs::read_dir(cell.state(node).join("volumes")).expect("volumes");
        let volumes = volumes
            .flatten()
            .filter(|entry| entry.file_name() != ".uploads");
        for repository in volumes.map(|entry| entry.path().join("git")) {
            if let Err(panic) = catch_unwind(|| git::fsck(&repository)) {
                let said = panic.downcast_ref::<String>().cloned();
                return violate("git fsck fails", said.unwrap_or_default());
            }
        }
    }
    for node in 1..=MACHINES {
        if let Some(line) = cell
            .log(node)
            .lines()
            .find(|line| line.contains("panicked at"))
        {
            return violate("a node panicked", format!("n{node}: {line}"));
        }
    }
    Ok(())
}

/// Puts all clocks right, and checks all properties. Returns the number of versions read back.
pub fn check_at_end(cell: &mut Cell) -> StepResult<usize> {
    for node in cell.members() {
        if cell.ledger.clock_error(node) != 0 {
            cell.stop(node)?;
            cell.ledger.set_clock_error(node, 0);
        }
    }
    settle(cell)?;
    // A purge may wait for a decision by right, so the test only gives it time.
    let first = cell.members()[0];
    let mut purges = Ok(false);
    eventually(cell.add_link_time(PATIENCE / 2), || {
        purges = check_purges(cell, first);
        !matches!(purges, Ok(false))
    });
    purges?;
    check_mirror_follows(cell)?;
    (cell.catalog.own_check)(cell)?;
    // Reads make copies, so they come after the checks of the disks.
    check_content_spreads(cell)?;
    check_readable(cell, |_| true)?;
    check_stopped_nodes(cell)?;
    Ok(cell.ledger.kept().count())
}
