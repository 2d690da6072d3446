//! Describes the layout and the state of the copies for people. All functions block.

use std::sync::Arc;

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::Oid;
use cellfs_base::readable::{format_bytes, format_count, format_seconds};
use cellfs_base::sync::lock;
use cellfs_base::{calendar, clock};
use cellfs_cell::members::member_argument;
use cellfs_control::failure::CommandResult;
use cellfs_volume::{Volume, VolumeResult};

use super::PlacementService;
use super::facts::{CellSnapshot, MemberSnapshot};
use crate::keep::contents::{ItemKind, StoredItem};
use crate::reports::{
    CopiesStatus, FileTotal, LayoutEntry, LayoutNodeState, LayoutPlan, SlotOwner, SlotReport,
};
use crate::rules::claims::CopyClaim;
use crate::rules::layout::StorageRole;
use crate::rules::tally::{NodeLoad, PlacementTally};

/// The rate that a plan assumes for a node without `--rebalance-rate`: about a gigabit link.
const ASSUMED_RATE: u64 = 100 << 20;

fn sum_loads(tally: &PlacementTally, part: fn(&NodeLoad) -> FileTotal) -> FileTotal {
    let parts = tally.nodes.iter().map(part);
    parts.fold(FileTotal::default(), |sum, part| FileTotal {
        files: sum.files + part.files,
        bytes: sum.bytes.saturating_add(part.bytes),
    })
}

/// The two forms of the noun for what a total counts.
#[derive(Clone, Copy)]
struct CountedNoun {
    singular: &'static str,
    plural: &'static str,
}

/// Formats a total as `3 files (12.0 MiB)`, with other nouns if given.
fn describe_total(total: FileTotal, noun: CountedNoun) -> String {
    let count = format_count(total.files, noun.singular, noun.plural);
    format!("{count} ({})", format_bytes(total.bytes))
}

const FILES: CountedNoun = CountedNoun {
    singular: "file",
    plural: "files",
};
const OLD_VERSIONS: CountedNoun = CountedNoun {
    singular: "old version",
    plural: "old versions",
};
const COPIES: CountedNoun = CountedNoun {
    singular: "copy",
    plural: "copies",
};
const UNDER: &str = "with too few replicas on connected nodes";
const SURPLUS: &str = "surplus until the other nodes have confirmed their replicas";
const NO_NUMBER: &str =
    "every node keeps everything, as far as its --keep allows; for fewer copies: cellfs copies 2";

impl CellSnapshot {
    fn state_of(&self, at: usize) -> LayoutNodeState {
        let member = &self.members[at];
        let condition = self.conditions[at];
        match () {
            () if member.is_read_only => LayoutNodeState::ReadOnly,
            () if self.layout.nodes()[at].is_draining => LayoutNodeState::Draining,
            () if condition.is_lost => LayoutNodeState::Lost,
            () if member.absent_s.is_some() => LayoutNodeState::Away,
            () if condition.is_full => LayoutNodeState::Full,
            () => LayoutNodeState::Active,
        }
    }

    /// Returns the word that selects a node in a suggested command.
    fn argument_for(&self, at: usize) -> String {
        let nodes = self.layout.nodes();
        let names = self.members.iter().map(|member| member.name.as_str());
        member_argument(nodes[at].id, nodes.iter().map(|node| node.id).zip(names))
    }

    /// Explains a node's state, unless the node is simply active.
    fn describe_node(&self, at: usize, load: &NodeLoad) -> Option<String> {
        let member = &self.members[at];
        let name = &member.name;
        let absent_s = member.absent_s;
        let claims = &member.claims;
        let away = format_seconds(absent_s.unwrap_or(0));
        Some(match self.state_of(at) {
            LayoutNodeState::Draining if absent_s.is_some() => {
                format!(
                    "{name} is draining and has been away for {away}; the other nodes replace its copies"
                )
            }
            LayoutNodeState::Draining if load.held.files == 0 => {
                format!(
                    "{name} is draining; cellfs node drain {} waits until it can go, and --cancel undoes it",
                    self.argument_for(at)
                )
            }
            LayoutNodeState::Draining => format!(
                "{name} is draining and still holds {}",
                describe_total(load.held, COPIES)
            ),
            LayoutNodeState::Lost => format!(
                "{name} has been away for {away}, so other nodes have taken over its share; if it is permanently gone: cellfs node forget {}",
                self.argument_for(at)
            ),
            LayoutNodeState::Away if load.owned.files > 0 => {
                let left = format_seconds(self.heal_after_s.saturating_sub(absent_s.unwrap_or(0)));
                format!(
                    "{name} has been away for {away}; its copies are made anew in {left} unless it returns"
                )
            }
            LayoutNodeState::Full => format!(
                "{name} is under its disk reserve: it keeps its copies, and new ones go to other nodes"
            ),
            LayoutNodeState::Active
                if claims.is_none() && load.incoming.files > 0 && at != self.own =>
            {
                format!("{name} has not told yet which copies it holds, so they do not count")
            }
            _ => return None,
        })
    }

    pub(super) fn summarize(&self, tally: &PlacementTally) -> CopiesStatus {
        let current = tally.current;
        let old = tally.old;
        let mut notes = vec![self.describe_current(tally)];
        let old_versions = describe_total(old.all, OLD_VERSIONS);
        notes.extend((old.all.files > 0).then(|| match old.under.files {
            0 => format!("every old version has all its replicas: {old_versions}"),
            under => format!("{UNDER}: {under} of {old_versions}"),
        }));
        let moving = sum_loads(tally, |load| load.incoming);
        let surplus = sum_loads(tally, |load| load.surplus);
        let mut note = |total: FileTotal, nouns, what: &str, advice: &str| {
            if total.files > 0 {
                notes.push(format!("{what}: {}{advice}", describe_total(total, nouns)));
            }
        };
        let what = "without a copy on a connected node";
        let advice = "; start a node that has them";
        note(current.unavailable, FILES, what, advice);
        note(old.unavailable, OLD_VERSIONS, what, "");
        let what = "too few nodes can take a copy of";
        let advice = "; add a node, free space, or lower the replication factor";
        note(current.unplaceable, FILES, what, advice);
        note(old.unplaceable, OLD_VERSIONS, what, advice);
        note(moving, COPIES, "still to reach their nodes", "");
        note(surplus, COPIES, SURPLUS, "");
        let loads = tally.nodes.iter().enumerate();
        notes.extend(loads.filter_map(|(at, load)| self.describe_node(at, load)));
        CopiesStatus {
            number: self.number,
            content: current.all,
            under: current.under,
            unavailable: current.unavailable,
            unplaceable: current.unplaceable,
            old_versions: old.all,
            old_under: old.under,
            moving,
            surplus,
            seconds_left: None,
            notes,
        }
    }

    /// Says whether the files and objects have their number of copies.
    fn describe_current(&self, tally: &PlacementTally) -> String {
        let all = tally.current.all;
        let under = tally.current.under;
        let content = describe_total(all, FILES);
        match (all.files, under.files) {
            _ if self.number == CopyNumber::All && tally.is_empty() => NO_NUMBER.to_owned(),
            (0, _) => "there are no large files or objects".to_owned(),
            (_, 0) => format!("every file has all its replicas: {content}"),
            _ => format!("{UNDER}: {} of {content}", describe_total(under, FILES)),
        }
    }

    pub(crate) fn list_nodes(&self, tally: &PlacementTally) -> Vec<LayoutEntry> {
        let describe = |(at, load): (usize, &NodeLoad)| {
            let node = &self.layout.nodes()[at];
            let member = &self.members[at];
            let keeps = member
                .facts
                .as_ref()
                .map_or(&member.keeps, |facts| &facts.keep);
            let is_known = member.claims.is_some() || at == self.own || load.held.files > 0;
            LayoutEntry {
                node: node.id.to_string(),
                name: member.name.clone(),
                keeps: keeps.clone(),
                state: self.state_of(at),
                connected: self.conditions[at].is_connected,
                zone: node.zone.clone(),
                tags: node.tags.clone(),
                weight: (node.role == StorageRole::Share && !member.is_read_only)
                    .then_some(node.weight),
                held: is_known.then_some(load.held),
                share: load.owned,
                incoming: load.incoming,
                surplus: load.surplus,
            }
        };
        let mut entries: Vec<_> = tally.nodes.iter().enumerate().map(describe).collect();
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        entries
    }

    pub(crate) fn estimate(&self, tally: &PlacementTally) -> LayoutPlan {
        let seconds = |(load, member): (&NodeLoad, &MemberSnapshot)| {
            let rate = member.facts.as_ref().and_then(|facts| facts.rate);
            load.incoming
                .bytes
                .div_ceil(rate.unwrap_or(ASSUMED_RATE).max(1))
        };
        let slowest = tally.nodes.iter().zip(&self.members).map(seconds).max();
        LayoutPlan {
            bytes: sum_loads(tally, |load| load.incoming).bytes,
            seconds: slowest.unwrap_or(0),
            assumed_rate: ASSUMED_RATE,
        }
    }

    /// Explains the state of one piece of content in a sentence.
    pub(super) fn describe_copies(
        &self,
        copies: u8,
        owners: &[usize],
        claims: &[CopyClaim],
    ) -> String {
        let is_connected = |at: &usize| self.conditions[*at].is_connected;
        // Right after a number is set, nobody has made claims yet. That does not mean that copies lack.
        let is_unheard = |at: &usize| is_connected(at) && self.members[*at].claims.is_none();
        let holders = (0..claims.len()).filter(|at| claims[*at].is_held && is_connected(at));
        let number = format_count(copies.into(), "copy", "copies");
        let held = holders.clone().count();
        let count = if owners.iter().any(is_unheard) {
            format!("{number}, still being counted")
        } else {
            format!("{held} of {number} on connected nodes")
        };
        let mut parts = vec![count];
        let mut name = |what: &str, nodes: &[usize]| {
            let names: Vec<&str> = nodes.iter().map(|at| &*self.members[*at].name).collect();
            if !names.is_empty() {
                parts.push(format!("{what} {}", names.join(", ")));
            }
        };
        let (mut lacking, away): (Vec<_>, Vec<_>) = owners.iter().copied().partition(is_connected);
        lacking.retain(|at| !claims[*at].is_held && !is_unheard(at));
        let surplus: Vec<_> = holders.filter(|at| !owners.contains(at)).collect();
        name("assigned to", owners);
        name("still to reach", &lacking);
        name("replaced after heal-after unless it returns:", &away);
        name(&format!("{SURPLUS}:"), &surplus);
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
            match cell.number {
                CopyNumber::All => self.keep.scan_now(&volume)?,
                CopyNumber::Count(_) => self.keep.scan_with_items(&volume)?,
            }
            let (current, mut basis) = self.keep.scanned_items(&volume)?;
            let has_number = basis.number != CopyNumber::All;
            // The scan knows only the real number, and a plan may assume another.
            let files = if std::mem::replace(&mut basis.number, cell.number) == cell.number {
                current.clone()
            } else {
                Arc::new(lock(&*self.keep.keep_state(&volume)?).items_under(&volume, cell.number))
            };
            let placement = self.volume_placement(cell, volume.name());
            let old = self.keep.list_old_versions(&volume, &files, basis)?;
            let claimed_old = self.keep.known_old_versions(&volume);
            let count = |item: &StoredItem| {
                let Some(content) = item.placed() else {
                    return;
                };
                let mut claims = placement.claims_of(item);
                let is_old = item.kind == ItemKind::OldVersion;
                let claimed = |head| current.get(&head).or_else(|| claimed_old.find(&head));
                let is_claimed = item
                    .head
                    .and_then(claimed)
                    .map_or(has_number, |claim| claim.copies.is_some());
                if !is_claimed {
                    // Nobody makes claims about content without a number. It is on all nodes that keep everything.
                    for (at, claim) in claims.iter_mut().enumerate() {
                        claim.is_held = placement.keeps_all(at);
                    }
                }
                if !is_claimed || is_old || cell.members[cell.own].claims.is_none() {
                    claims[cell.own].is_held = item
                        .head
                        .is_some_and(|head| volume.large.is_retained(&head));
                }
                if is_old && !claims.iter().any(|claim| claim.is_held) {
                    return;
                }
                let owners = cell.layout.owners(&content, &placement.conditions, &claims);
                tally.add(&content, is_old, &owners, &placement.conditions, &claims);
            };
            self.keep.visit_items(&volume, &files, basis, &old, count)?;
        }
        Ok(tally)
    }

    /// Returns the state of the copies as of the last pass, or `None` while nothing has a number.
    pub fn copies_status(&self) -> Option<CopiesStatus> {
        let summary = lock(&self.state.summary).clone()?;
        let cell = self.cell_snapshot().ok()?;
        if cell.number == CopyNumber::All && summary.tally.is_empty() {
            return None;
        }

        // Members may have come or gone since the pass.
        let load_of = |id| {
            let at = summary.layout.nodes().iter().position(|node| node.id == id);
            at.map(|at| summary.tally.nodes[at]).unwrap_or_default()
        };
        let nodes = cell.layout.nodes().iter().map(|node| load_of(node.id));
        let tally = PlacementTally {
            nodes: nodes.collect(),
            ..summary.tally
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
        let arrived = self.keep.bytes_arrived();
        let left = FileTotal {
            files: load.incoming.files,
            bytes: load.incoming.bytes.saturating_sub(arrived),
        };
        let percent = 100.0 - 100.0 * left.bytes as f64 / load.owned.bytes.max(1) as f64;
        let copies = describe_total(left, COPIES);
        let mut note = format!("this node has {percent:.0} % of its share and fetches {copies}");
        if let Some(rate) = *lock(&self.keep.state.download_rate) {
            let seconds = left.bytes.div_ceil(rate.max(1));
            let end = (clock::now_ms() / 1000).saturating_add(seconds);
            let end = calendar::format_utc(i64::try_from(end).unwrap_or(0));
            let rate = format_bytes(rate);
            let time = format_seconds(seconds);
            note += &format!(" at {rate}/s; done in about {time}, at {end}");
            status.seconds_left = Some(seconds);
        }
        if self.passes.is_busy() {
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
                let keepers = (0..claims.len()).filter(|at| placement.keeps_all(*at));
                let summary = "no replication factor applies, so --keep decides on each node";
                (keepers.collect(), summary.to_owned())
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
    pub fn placement_of(&self, volume: &Volume, head: &Oid) -> CommandResult<Option<SlotReport>> {
        let item = self.keep.item_by_head(volume, head)?;
        let item = item.filter(|item| item.copies.is_some());
        item.map(|item| self.slot_report(volume, &item)).transpose()
    }
}
