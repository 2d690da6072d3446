//! Describes the layout and the state of the copies for people. All functions block.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::PlacementService;
use super::facts::{CellSnapshot, MemberSnapshot};
use crate::base::copy_number::CopyNumber;
use crate::base::id::Oid;
use crate::base::readable::{format_bytes, format_count, format_seconds};
use crate::base::sync::lock;
use crate::base::{calendar, clock};
use crate::control::failure::{CommandError, CommandResult};
use crate::services::copies::keep::contents::{ItemKind, StoredItem};
use crate::services::copies::reports::{
    CopiesStatus, FileTotal, LayoutEntry, LayoutPlan, SlotOwner, SlotReport,
};
use crate::services::copies::rules::claims::CopyClaim;
use crate::services::copies::rules::layout::StorageRole;
use crate::services::copies::rules::tally::{ContentTotal, NodeLoad, PlacementTally};
use crate::volume::{Volume, VolumeResult};

/// The rate that a plan assumes for a node without `--rebalance-rate`: about a gigabit link.
const ASSUMED_RATE: u64 = 100 << 20;

fn to_wire(total: ContentTotal) -> FileTotal {
    FileTotal {
        files: total.files,
        bytes: total.bytes,
    }
}

fn sum_loads(tally: &PlacementTally, part: fn(&NodeLoad) -> ContentTotal) -> FileTotal {
    tally
        .nodes
        .iter()
        .map(part)
        .fold(FileTotal::default(), |sum, it| FileTotal {
            files: sum.files + it.files,
            bytes: sum.bytes.saturating_add(it.bytes),
        })
}

/// Formats a total as `3 files (12.0 MiB)`, with other nouns if given.
fn describe_total(total: FileTotal, (singular, plural): (&str, &str)) -> String {
    format!(
        "{} ({})",
        format_count(total.files, singular, plural),
        format_bytes(total.bytes)
    )
}

const FILES: (&str, &str) = ("file", "files");
const OLD_VERSIONS: (&str, &str) = ("old version", "old versions");
const COPIES: (&str, &str) = ("copy", "copies");

impl CellSnapshot {
    fn state_of(&self, at: usize) -> &'static str {
        let (member, condition) = (&self.members[at], self.conditions[at]);
        match () {
            () if member.is_read_only => "read-only",
            () if self.layout.nodes()[at].is_draining => "draining",
            () if condition.is_lost => "lost",
            () if member.absent_s.is_some() => "away",
            () if member.facts.is_none() => "old",
            () if condition.is_full => "full",
            () => "active",
        }
    }

    /// Explains a node's state, unless the node is simply active.
    fn describe_node(&self, at: usize, load: &NodeLoad) -> Option<String> {
        let MemberSnapshot { name, absent_s, .. } = &self.members[at];
        let away = format_seconds(absent_s.unwrap_or(0));
        Some(match self.state_of(at) {
            "draining" if absent_s.is_some() => {
                format!(
                    "{name} is draining and has been away for {away}; the other nodes replace its copies"
                )
            }
            "draining" if load.held.files == 0 => {
                format!(
                    "{name} is draining; cellfs drain {name} waits until it can go, and --cancel undoes it"
                )
            }
            "draining" => format!(
                "{name} is draining and still holds {}",
                describe_total(to_wire(load.held), COPIES)
            ),
            "lost" => format!(
                "{name} has been away for {away}, so other nodes have taken over its share; if it is gone for good: cellfs forget {name}"
            ),
            "away" if load.owned.files > 0 => {
                let left = format_seconds(self.heal_after_s.saturating_sub(absent_s.unwrap_or(0)));
                format!(
                    "{name} has been away for {away}; its copies are made anew in {left} unless it returns"
                )
            }
            "full" => format!(
                "{name} is under its disk reserve: it keeps its copies, and new ones go to other nodes"
            ),
            "old" => format!(
                "{name} runs a release without layouts: it gets no share, and the files that it keeps count"
            ),
            "active"
                if self.members[at].claims.is_none()
                    && load.incoming.files > 0
                    && at != self.own =>
            {
                format!("{name} has not told yet which copies it holds, so they do not count")
            }
            _ => return None,
        })
    }

    pub(crate) fn summarize(&self, tally: &PlacementTally) -> CopiesStatus {
        let mut status = CopiesStatus {
            number: self.number,
            content: to_wire(tally.current.all),
            under: to_wire(tally.current.under),
            unavailable: to_wire(tally.current.unavailable),
            unplaceable: to_wire(tally.current.unplaceable),
            old_versions: to_wire(tally.old.all),
            old_under: to_wire(tally.old.under),
            moving: sum_loads(tally, |it| it.incoming),
            surplus: sum_loads(tally, |it| it.surplus),
            ..CopiesStatus::default()
        };
        let content = describe_total(status.content, FILES);
        status.notes.push(match (self.number, status.content.files, status.under.files) {
            (CopyNumber::All, 0, _) if status.old_versions.files == 0 => "no number of copies is set, so nodes keep everything; set one with: cellfs replicas 3".to_owned(),
            (_, 0, _) => "there are no large files or objects".to_owned(),
            (_, _, 0) => format!("every file has its number of copies: {content}"),
            _ => format!("under their number of copies on connected nodes: {} of {content}", describe_total(status.under, FILES)),
        });
        let old = describe_total(status.old_versions, OLD_VERSIONS);
        status
            .notes
            .extend(match (status.old_versions.files, status.old_under.files) {
                (0, _) => None,
                (_, 0) => Some(format!("every old version has its number of copies: {old}")),
                (_, under) => Some(format!(
                    "under their number of copies on connected nodes: {under} of {old}"
                )),
            });
        let (missing, no_room) = (
            "without a copy on a connected node",
            "too few nodes have room for",
        );
        let make_room = "; add a node, free space, or lower the number";
        let details = [
            (
                status.unavailable,
                FILES,
                missing,
                "; start a node that has them",
            ),
            (to_wire(tally.old.unavailable), OLD_VERSIONS, missing, ""),
            (status.unplaceable, FILES, no_room, make_room),
            (
                to_wire(tally.old.unplaceable),
                OLD_VERSIONS,
                no_room,
                make_room,
            ),
            (status.moving, COPIES, "still to reach their owners", ""),
            (
                status.surplus,
                COPIES,
                "surplus until the owners have confirmed theirs",
                "",
            ),
        ];
        for (total, nouns, what, advice) in details.into_iter().filter(|it| it.0.files > 0) {
            status
                .notes
                .push(format!("{what}: {}{advice}", describe_total(total, nouns)));
        }
        let loads = tally.nodes.iter().enumerate();
        status
            .notes
            .extend(loads.filter_map(|(at, load)| self.describe_node(at, load)));
        status
    }

    pub(crate) fn list_nodes(&self, tally: &PlacementTally) -> Vec<LayoutEntry> {
        let describe = |(at, load): (usize, &NodeLoad)| {
            let (node, member) = (&self.layout.nodes()[at], &self.members[at]);
            let is_known = member.claims.is_some() || at == self.own || load.held.files > 0;
            LayoutEntry {
                node: node.id.to_string(),
                name: member.name.clone(),
                keeps: member
                    .facts
                    .as_ref()
                    .map_or(&member.keeps, |it| &it.keep)
                    .clone(),
                state: self.state_of(at).to_owned(),
                connected: self.conditions[at].is_connected,
                zone: node.zone.clone(),
                tags: node.tags.clone(),
                weight: (node.role == StorageRole::Share && !member.is_read_only)
                    .then_some(node.weight),
                held: is_known.then(|| to_wire(load.held)),
                share: to_wire(load.owned),
                incoming: to_wire(load.incoming),
                surplus: to_wire(load.surplus),
            }
        };
        let mut entries: Vec<_> = tally.nodes.iter().enumerate().map(describe).collect();
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        entries
    }

    pub(crate) fn estimate(&self, tally: &PlacementTally) -> LayoutPlan {
        let seconds = |(load, member): (&NodeLoad, &MemberSnapshot)| {
            let rate = member.facts.as_ref().and_then(|it| it.rate);
            load.incoming
                .bytes
                .div_ceil(rate.unwrap_or(ASSUMED_RATE).max(1))
        };
        LayoutPlan {
            bytes: sum_loads(tally, |it| it.incoming).bytes,
            seconds: tally
                .nodes
                .iter()
                .zip(&self.members)
                .map(seconds)
                .max()
                .unwrap_or(0),
            assumed_rate: ASSUMED_RATE,
        }
    }

    fn list_names(&self, positions: impl Iterator<Item = usize>) -> String {
        let names: Vec<&str> = positions.map(|at| self.members[at].name.as_str()).collect();
        names.join(", ")
    }

    /// Explains the state of one piece of content in a sentence.
    fn describe_copies(&self, copies: u8, owners: &[usize], claims: &[CopyClaim]) -> String {
        let is_connected = |at: &usize| self.conditions[*at].is_connected;
        let holders = (0..claims.len()).filter(|at| claims[*at].is_held && is_connected(at));
        let mut parts = vec![format!(
            "{} of {} on connected nodes",
            holders.clone().count(),
            format_count(copies.into(), "copy", "copies")
        )];
        let owned = owners.iter().copied();
        let groups = [
            ("owned by", self.list_names(owned.clone())),
            (
                "still to reach",
                self.list_names(
                    owned
                        .clone()
                        .filter(|at| is_connected(at) && !claims[*at].is_held),
                ),
            ),
            (
                "replaced after heal-after unless it returns:",
                self.list_names(owned.filter(|at| !is_connected(at))),
            ),
            (
                "surplus until the owners have confirmed theirs:",
                self.list_names(holders.filter(|at| !owners.contains(at))),
            ),
        ];
        parts.extend(
            groups
                .iter()
                .filter(|(_, names)| !names.is_empty())
                .map(|(what, names)| format!("{what} {names}")),
        );
        if owners.len() < copies.into() {
            parts.push("too few nodes can take a copy".to_owned());
        }
        parts.join("; ")
    }
}

impl PlacementService {
    /// Counts all content under a layout, which may be a planned one.
    pub(crate) fn tally_content(&self, cell: &CellSnapshot) -> VolumeResult<PlacementTally> {
        let mut tally = PlacementTally::new(cell.members.len());
        for volume in self.volumes.all() {
            self.keep
                .scan_with_items(&volume, cell.number != CopyNumber::All)?;
            let (current, mut basis) = self.keep.scanned_items(&volume)?;
            let has_number = basis.number != CopyNumber::All;
            let files = match std::mem::replace(&mut basis.number, cell.number) == cell.number {
                true => current.clone(),
                false => Arc::new(
                    lock(&*self.keep.keep_state(&volume)?).items_under(&volume, cell.number),
                ),
            };
            let placement = self.volume_placement(cell, volume.name());
            let old = self.keep.list_old_versions(&volume, (&files, basis))?;
            let claimed_old = self.keep.known_old_versions(&volume);
            self.keep
                .visit_items(&volume, (&files, basis), &old, &mut |item| {
                    let Some(content) = item.placed() else {
                        return Ok(());
                    };
                    let mut claims = placement.claims_of(item);
                    let is_old = item.kind == ItemKind::OldVersion;
                    let claimed = |head| current.get(&head).or_else(|| claimed_old.find(&head));
                    let is_claimed =
                        (item.head.and_then(claimed)).map_or(has_number, |it| it.copies.is_some());
                    if !is_claimed {
                        // Nobody makes claims about content without a number. It is on all nodes that keep everything.
                        for (at, claim) in claims.iter_mut().enumerate() {
                            claim.is_held = ["all", "share"]
                                .contains(&cell.members[at].keeps.as_str())
                                && !placement.conditions[at].is_excluded;
                        }
                    }
                    if !is_claimed || is_old || cell.members[cell.own].claims.is_none() {
                        claims[cell.own].is_held =
                            item.head.is_some_and(|head| volume.is_retained(&head));
                    }
                    if is_old && !claims.iter().any(|it| it.is_held) {
                        return Ok(());
                    }
                    let owners = cell.layout.owners(&content, &placement.conditions, &claims);
                    tally.add(&content, is_old, &owners, &placement.conditions, &claims);
                    Ok(())
                })?;
        }
        Ok(tally)
    }

    /// Returns the state of the copies as of the last pass, or `None` while nothing has a number.
    pub(crate) fn copies_status(&self) -> Option<CopiesStatus> {
        let summary = lock(&self.state.summary).clone()?;
        let cell = self.cell_snapshot().ok()?;
        if cell.number == CopyNumber::All && summary.tally.is_empty() {
            return None;
        }
        // Members may have come or gone since the pass.
        let load_of = |id| {
            let at = summary.layout.nodes().iter().position(|it| it.id == id);
            at.map(|at| summary.tally.nodes[at]).unwrap_or_default()
        };
        let nodes = cell
            .layout
            .nodes()
            .iter()
            .map(|it| load_of(it.id))
            .collect();
        let tally = PlacementTally {
            nodes,
            ..summary.tally.clone()
        };
        let mut status = cell.summarize(&tally);
        self.describe_progress(&mut status, &tally.nodes[cell.own]);
        if summary.declined_bytes > 0 {
            let bytes = format_bytes(summary.declined_bytes);
            status.notes.push(format!(
                "this node has no room for {bytes} of its share, which goes to other nodes"
            ));
        }
        Some(status)
    }

    /// Adds this node's own downloads to a status, with their end time.
    pub(crate) fn describe_progress(&self, status: &mut CopiesStatus, load: &NodeLoad) {
        if load.incoming.files == 0 {
            return;
        }
        let downloads = self.transfers.status();
        let arrived: u64 = downloads
            .downloads
            .iter()
            .map(|it| it.total.saturating_sub(it.left))
            .sum();
        let left = FileTotal {
            files: load.incoming.files,
            bytes: load.incoming.bytes.saturating_sub(arrived),
        };
        let percent = 100.0 - 100.0 * left.bytes as f64 / load.owned.bytes.max(1) as f64;
        let mut note = format!(
            "this node has {percent:.0} % of its share and fetches {}",
            describe_total(left, COPIES)
        );
        if let Some(rate) = *lock(&self.state.download_rate) {
            let seconds = left.bytes.div_ceil(rate.max(1));
            let end = calendar::format_utc(
                i64::try_from((clock::now_ms() / 1000).saturating_add(seconds)).unwrap_or(0),
            );
            note += &format!(
                " at {}/s; done in about {}, at {end}",
                format_bytes(rate),
                format_seconds(seconds)
            );
            status.seconds_left = Some(seconds);
        }
        if self.state.is_busy.load(Ordering::Relaxed) {
            note += "; slowed down while people write";
        }
        status.notes.push(note);
    }

    /// Returns the slot and the owners of an item.
    pub(crate) fn slot_report(
        &self,
        volume: &Volume,
        item: &StoredItem,
    ) -> CommandResult<SlotReport> {
        let cell = self.cell_snapshot()?;
        let placement = self.volume_placement(&cell, volume.name());
        let claims = placement.claims_of(item);
        let (owners, summary) = match item.placed() {
            Some(content) => {
                let owners = cell.layout.owners(&content, &placement.conditions, &claims);
                let summary = cell.describe_copies(content.copies, &owners, &claims);
                (owners, summary)
            }
            None => {
                let keeps_all = |at: &usize| {
                    ["all", "share"].contains(&cell.members[*at].keeps.as_str())
                        && !placement.conditions[*at].is_excluded
                };
                let summary = "no number of copies applies, so --keep decides on each node";
                (
                    (0..claims.len()).filter(keeps_all).collect(),
                    summary.to_owned(),
                )
            }
        };
        let describe = |at: usize| SlotOwner {
            node: cell.layout.nodes()[at].id.to_string(),
            name: cell.members[at].name.clone(),
            zone: cell.layout.nodes()[at].zone.clone(),
            holds: item.copies.map(|_| claims[at].is_held),
        };
        Ok(SlotReport {
            slot: item.slot,
            copies: item.copies.map_or(CopyNumber::All, CopyNumber::Count),
            owners: owners.into_iter().map(describe).collect(),
            summary,
        })
    }

    /// Returns the owners of a version of a large file, or `None` if it has no number of copies.
    pub(crate) fn placement_of(
        &self,
        volume: &Volume,
        head: &Oid,
    ) -> CommandResult<Option<SlotReport>> {
        let item = self
            .keep
            .item_by_head(volume, head)
            .map_err(CommandError::failed)?;
        let item = item.filter(|item| item.copies.is_some());
        item.map(|item| self.slot_report(volume, &item)).transpose()
    }
}
