//! Turns entries of the event log into the events that one reader asked for and may see.
//!
//! Invariant: a page fits into one line of the control socket. All functions block.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_export::CloneFilter;
use cellfs_volume::error::VolumeError;
use cellfs_volume::history::changes::{PathDifference, ViewComparison};
use cellfs_volume::{Volume, VolumeResult};
use serde::Serialize;

use super::EventService;
use super::commands::EventQuery;
use super::entry::{EventCursor, EventLogEntry, LoggedHeads, MemberChange, VolumeTransition};
use super::log::NumberedEntry;
use super::reports::{
    CellEvent, ChangedPath, ConflictEvent, EventDetail, EventPage, MemberEvent, NewConflictCopy,
    VersionEvent,
};

/// The JSON size of the lists in one event.
const LIST_BYTES_MAX: usize = 700 << 10;
/// A page ends with the event that exceeds this JSON size.
const PAGE_BYTES: usize = 200 << 10;
/// A page ends after this time, so that other readers get their turn.
const PAGE_TIME: Duration = Duration::from_millis(100);
/// Consecutive entries share their states, and merging a state again is costly.
const CACHED_VIEWS: usize = 4;

/// Renders the entries after `cursor`: at least one entry, and as many more as fit.
pub(crate) fn render_page(
    service: &EventService,
    query: &EventQuery,
    grant: Option<&AccessGrant>,
    mut cursor: EventCursor,
    entries: &[NumberedEntry],
) -> EventPage {
    let mut renderer = EventRenderer::new(service, query, grant);
    let mut events = Vec::new();
    let mut bytes = 0;
    let began = Instant::now();
    for entry in entries {
        cursor = entry.cursor();
        let mut time = entry.time;
        if let Some(detail) = renderer.render(&entry.entry, &mut time) {
            bytes += json_size(&detail);
            events.push(CellEvent {
                v: 1,
                cursor: cursor.to_string(),
                time,
                detail,
            });
        }
        if bytes > PAGE_BYTES || began.elapsed() > PAGE_TIME {
            break;
        }
    }
    let cursor = cursor.to_string();
    EventPage { events, cursor }
}

/// Renders an entry that need not be in the log. Also returns the time of the entry's version.
pub(super) fn render_entry(
    service: &EventService,
    query: &EventQuery,
    grant: Option<&AccessGrant>,
    entry: &EventLogEntry,
) -> Option<(EventDetail, u64)> {
    let mut time = 0;
    let detail = EventRenderer::new(service, query, grant).render(entry, &mut time)?;
    Some((detail, time))
}

fn json_size(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len() + 1)
}

/// Collects items while `room` bytes remain, and sets `truncated` if an item is left out.
fn take_fitting<T: Serialize>(
    items: impl IntoIterator<Item = T>,
    room: &mut usize,
    truncated: &mut bool,
) -> Vec<T> {
    let fits = |item: &T| {
        let left = room.checked_sub(json_size(item));
        *room = left.unwrap_or(0);
        *truncated |= left.is_none();
        left.is_some()
    };
    items.into_iter().take_while(fits).collect()
}

struct EventRenderer<'a> {
    service: &'a EventService,
    query: &'a EventQuery,
    /// `None` for the node's owner.
    grant: Option<&'a AccessGrant>,
    names: Option<BTreeMap<String, String>>,
    views: VecDeque<(LoggedHeads, View)>,
}

impl<'a> EventRenderer<'a> {
    fn new(
        service: &'a EventService,
        query: &'a EventQuery,
        grant: Option<&'a AccessGrant>,
    ) -> Self {
        Self {
            service,
            query,
            grant,
            names: None,
            views: VecDeque::new(),
        }
    }

    fn render(&mut self, entry: &EventLogEntry, time: &mut u64) -> Option<EventDetail> {
        // An unreadable commit must not block all later events. The reader learns of the gap.
        let report = |error: VolumeError| {
            tracing::warn!(%error, "cannot list the paths of an event");
            true
        };
        match entry {
            EventLogEntry::Version(step) => {
                let below = self.selected_path(step)?;
                let mut event = VersionEvent {
                    volume: step.volume.to_string(),
                    ..VersionEvent::default()
                };
                let filled = self.fill_version(step, &below, &mut event, time);
                event.truncated |= filled.is_err_and(report);
                let is_news = event.truncated || event.paths.len() + event.refs.len() > 0;
                is_news.then_some(EventDetail::Version(event))
            }
            EventLogEntry::View(step) => {
                let below = self.selected_path(step)?;
                let mut event = ConflictEvent {
                    volume: step.volume.to_string(),
                    ..ConflictEvent::default()
                };
                let filled = self.fill_conflicts(step, &below, &mut event);
                event.truncated |= filled.is_err_and(report);
                (!event.conflicts.is_empty()).then_some(EventDetail::Conflict(event))
            }
            EventLogEntry::Member { node, name, change } => {
                let is_asked = self.query.volume.is_none() && self.query.path.is_root();
                let is_allowed = self.grant.is_none_or(|grant| grant.path.is_root());
                (is_asked && is_allowed).then(|| member_event(node.to_string(), name, change))
            }
        }
    }

    /// Returns the path that both the query and the token cover in an entry's volume.
    fn selected_path(&self, step: &VolumeTransition) -> Option<VolumePath> {
        let EventQuery { volume, path, .. } = self.query;
        if self.query.members || volume.as_ref().is_some_and(|only| *only != step.volume) {
            return None;
        }
        let Some(grant) = self.grant else {
            return Some(path.clone());
        };
        let narrower = if path.is_root() { &grant.path } else { path };
        let is_covered = grant.covers(&step.volume, narrower);
        is_covered.then(|| narrower.clone())
    }

    fn view_of(&mut self, volume: &Volume, heads: &LoggedHeads) -> VolumeResult<View> {
        if let Some((_, view)) = self.views.iter().find(|(cached, _)| cached == heads) {
            return Ok(view.clone());
        }
        let ids = heads.ids();
        let current = volume.view();
        let is_current = current.heads.iter().map(|head| &head.id).eq(&ids);
        // A volume that waits for disk space shows changes beyond the heads.
        let view = if is_current && !volume.is_waiting_for_space() {
            current
        } else {
            volume.store.view_of(&ids)?
        };
        // The empty view is not cached, because the empty view has the same key in every volume.
        if !ids.is_empty() {
            self.views.push_front((heads.clone(), view.clone()));
            self.views.truncate(CACHED_VIEWS);
        }
        Ok(view)
    }

    /// Keeps the differences that the token may see.
    fn remove_hidden(
        &self,
        volume: &Volume,
        [old, new]: [&View; 2],
        mut differences: Vec<PathDifference>,
    ) -> VolumeResult<Vec<PathDifference>> {
        let Some(grant) = self.grant else {
            return Ok(differences);
        };
        differences.retain(|difference| grant.covers(volume.name(), &difference.path));
        if grant.rights > AccessRights::Read || differences.is_empty() {
            return Ok(differences);
        }

        let heads = old.heads.iter().chain(new.heads.iter());
        let past: Vec<_> = heads.filter_map(|head| head.content).collect();
        let root = volume.export.clone_filter(&volume.view(), &past)?;
        // The filters of the last path's directories. The paths are sorted, so most are reused.
        let mut trail: Vec<(EntryName, CloneFilter)> = Vec::new();
        let mut visible = Vec::new();
        for difference in differences {
            let mut dirs = difference.path.names();
            let Some(name) = dirs.pop() else { continue };
            let shared = trail.iter().zip(&dirs).take_while(|(a, b)| a.0 == **b);
            trail.truncate(shared.count());
            for dir in dirs.split_off(trail.len()) {
                let inner = trail
                    .last()
                    .map_or(&root, |(_, filter)| filter)
                    .enter(dir.as_bytes())?;
                trail.push((dir, inner));
            }
            let filter = trail.last().map_or(&root, |(_, filter)| filter);
            if !filter.hides(name.as_bytes(), difference.kind == "directory") {
                visible.push(difference);
            }
        }
        Ok(visible)
    }

    fn fill_version(
        &mut self,
        step: &VolumeTransition,
        below: &VolumePath,
        event: &mut VersionEvent,
        time: &mut u64,
    ) -> VolumeResult<()> {
        event.new = step
            .new
            .ids()
            .first()
            .map_or_else(String::new, ToString::to_string);
        let volume = self
            .service
            .volumes
            .get(&step.volume)
            .ok_or(VolumeError::Stopped)?;
        let old = self.view_of(&volume, &step.old)?;
        let new = self.view_of(&volume, &step.new)?;
        if old.state == new.state {
            return Ok(());
        }
        let before = volume.history().latest_version(&old)?;
        event.old = before.map(|old| old.id.to_string());
        if let Some(version) = volume.history().latest_version(&new)? {
            let names = self
                .names
                .get_or_insert_with(|| self.service.members.names());
            event.new = version.id.to_string();
            event.node = version.node.to_string();
            event.name = names
                .get(&event.node)
                .cloned()
                .unwrap_or_else(|| version.node.short());
            event.author = version.author.unwrap_or_else(|| event.name.clone());
            *time = version.time;
        }

        let ViewComparison {
            mut differences,
            is_complete,
        } = volume.history().changed_paths(&old, &new, below)?;
        differences.retain(|difference| difference.path.starts_with(below));
        let differences = self.remove_hidden(&volume, [&old, &new], differences)?;
        let paths = differences.into_iter().map(|difference| ChangedPath {
            path: difference.path,
            change: difference.change.to_owned(),
            kind: difference.kind.to_owned(),
            entry: Some((difference.file, difference.blob)),
        });
        let mut room = LIST_BYTES_MAX;
        event.truncated = !is_complete;
        if below.is_root() {
            let refs = volume.history().changed_refs(&old, &new)?;
            event.refs = take_fitting(refs, &mut room, &mut event.truncated);
        }
        event.paths = take_fitting(paths, &mut room, &mut event.truncated);
        Ok(())
    }

    fn fill_conflicts(
        &mut self,
        step: &VolumeTransition,
        below: &VolumePath,
        event: &mut ConflictEvent,
    ) -> VolumeResult<()> {
        let volume = self
            .service
            .volumes
            .get(&step.volume)
            .ok_or(VolumeError::Stopped)?;
        let old = self.view_of(&volume, &step.old)?;
        let new = self.view_of(&volume, &step.new)?;
        let ViewComparison {
            mut differences,
            is_complete,
        } = volume.history().changed_paths(&old, &new, below)?;
        differences.retain(|difference| difference.copy_of.is_some());
        let differences = self.remove_hidden(&volume, [&old, &new], differences)?;
        let copies = differences.into_iter().map(|difference| NewConflictCopy {
            path: difference.copy_of.unwrap_or_default(),
            copy: difference.path,
        });
        let mut room = LIST_BYTES_MAX;
        event.truncated = !is_complete;
        event.conflicts = take_fitting(copies, &mut room, &mut event.truncated);
        Ok(())
    }
}

fn member_event(node: String, name: &str, change: &MemberChange) -> EventDetail {
    let mut event = MemberEvent {
        node,
        name: name.to_owned(),
        ..MemberEvent::default()
    };
    match change {
        MemberChange::Joined => EventDetail::MemberJoined(event),
        MemberChange::Lost => EventDetail::MemberLost(event),
        MemberChange::Back => EventDetail::MemberBack(event),
        MemberChange::Left(reason) => {
            event.reason = Some(reason.clone());
            EventDetail::MemberLeft(event)
        }
        MemberChange::State(state) => {
            event.state = Some(state.clone());
            EventDetail::MemberState(event)
        }
        MemberChange::DiskLow(free_bytes) => {
            event.free_bytes = Some(*free_bytes);
            EventDetail::DiskLow(event)
        }
        MemberChange::DiskOk(free_bytes) => {
            event.free_bytes = Some(*free_bytes);
            EventDetail::DiskOk(event)
        }
    }
}
