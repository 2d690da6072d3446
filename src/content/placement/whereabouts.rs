//! Handlers for the commands on large-file placement: `info`, `pin`, `unpin`, `drop` and
//! `tags`.
//!
//! Invariant: a peer's copy status is queried for every command and never cached. Threads: the
//! runtime, with disk access on blocking threads.

use std::sync::Arc;

use cellfs_base::cid::Cid;
use cellfs_base::config::KeepPolicy;
use cellfs_base::disk_space;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::limit::LARGE_FILE_THRESHOLD;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_bytes;
use cellfs_base::sync::lock;
use cellfs_base::thresholds::Thresholds;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::roles::tags;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_cell::volumes::local_paths::local_ancestor;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::{MemberInfo, MemberState};
use cellfs_volume::Volume;
use cellfs_volume::history::paths::{LargeFileAtPath, ViewPathResolver};

use super::PlacementService;
use crate::commands::{PinCommand, TagsCommand};
use crate::keep::rules::KeepRuleReason;
use crate::promises::wire::CopyStatus;
use crate::reports::{
    DeferredDrop, FileHolder, FilePlacement, MemberTags, PinReport, PlacementReport,
};

/// Maximum number of files per response.
const FILES_MAX: usize = 200;
/// Maximum number of refused drops listed with a reason.
const REFUSALS_MAX: usize = 100;
/// The reason of a node that leaves the decision to the layout.
const BY_SHARE: KeepRuleReason = KeepRuleReason::Keep(KeepPolicy::Share);

impl KeepRuleReason {
    fn describe(&self) -> String {
        match self {
            Self::Pin(path) | Self::Drop(path) => {
                let path = VolumePath::new(path).unwrap_or_default();
                format!("a pin or drop rule covers {}", display_path(&path))
            }
            Self::Voter => "this node votes for its ordered directory".to_owned(),
            Self::Tag(tag) => format!("it is for tag {tag}, which this node has"),
            Self::NoTag(None) => {
                "this node runs with --keep tagged, and .gitattributes gives it no keep=TAG"
                    .to_owned()
            }
            Self::NoTag(Some(tags)) => {
                format!("it is for tag {tags}, which this node does not have")
            }
            Self::Keep(keep) => format!("this node runs with --keep {keep}"),
        }
    }
}

/// Formats a path for display.
fn display_path(path: &VolumePath) -> String {
    if path.is_root() {
        "the whole volume".to_owned()
    } else {
        path.to_string()
    }
}

/// Returns the large files at or below a path. Blocking.
fn files_at(v: &Arc<Volume>, path: &VolumePath) -> CommandResult<Vec<LargeFileAtPath>> {
    let view = v.settled_view(path);
    v.flush_held()?;
    let files = ViewPathResolver::new(&v.store, &view).large_files_below(path)?;
    if files.is_empty() {
        let what = format!("there is no large file at {}", display_path(path));
        return Err(CommandError::failed(what).hint(format!(
            "every node keeps files of up to {}; larger files are listed once they are closed. For smaller \
             photos, sound and video, see: cellfs volume convert --media --dry-run",
            format_bytes(Thresholds::current().large_file_bytes)
        )));
    }
    Ok(files)
}

fn path_of(p: &LargeFileAtPath) -> VolumePath {
    VolumePath::new(&p.path).unwrap_or_default()
}

/// Returns `None` if the node stores nothing of the file.
fn describe_holder(node: NodeId, name: String, status: CopyStatus) -> Option<FileHolder> {
    (status.stored > 0).then(|| FileHolder {
        node: node.to_string(),
        name,
        bytes: status.stored,
        keeps: status.retained,
    })
}

impl PlacementService {
    /// Lists the large files at a path and the nodes holding the files.
    pub(crate) async fn whereabouts(
        self: &Arc<Self>,
        what: PathRequest,
    ) -> CommandResult<PlacementReport> {
        let v = self.volumes.require(what.volume)?;
        let volume = v.clone();
        let path = what.path.clone();
        let mut out = PlacementReport::default();
        let local = self.blocking(move |_| local_ancestor(&volume, &path));
        if let Some(local) = local.await? {
            out.local = Some(local);
            return Ok(out);
        }
        self.refresh_claims().await;
        let volume = v.clone();
        let local = self.blocking(move |this| {
            let files = files_at(&volume, &what.path)?;
            this.keep.scan_now(&volume)?;
            let describe =
                |item: &LargeFileAtPath| Ok((item.head, this.local_placement(&volume, item)?));
            let first: CommandResult<Vec<_>> = files.iter().take(FILES_MAX).map(describe).collect();
            Ok((first?, files.len()))
        });
        let (files, count) = local.await?;
        out.more = (count - files.len()) as u64;
        let connected = self.members.connected();
        let ours = self.members.id().to_string();
        let out_of_reach = self
            .members
            .others()
            .into_iter()
            .filter(|other| !connected.contains(&other.node));
        out.silent = out_of_reach.map(|member| member.name).collect();
        for (head, mut file) in files {
            let key = (v.name().clone(), head);
            let ask = |peer: &NodeId| self.promises.peer_copy_status(*peer, &key);
            for (peer, status) in FanOut::new(&connected, ask).all().await {
                let name = self.members.name_of(*peer);
                match status {
                    Some(status) => file.nodes.extend(describe_holder(*peer, name, status)),
                    None => out.silent.push(name),
                }
            }
            // List the local node first.
            file.nodes
                .sort_by(|a, b| (a.node != ours, &a.name).cmp(&(b.node != ours, &b.name)));
            out.files.push(file);
        }
        out.silent.sort();
        out.silent.dedup();
        Ok(out)
    }

    /// Returns the local status of a file. Blocking.
    fn local_placement(
        &self,
        v: &Arc<Volume>,
        p: &LargeFileAtPath,
    ) -> CommandResult<FilePlacement> {
        let head = p.head;
        let list = v.large.manifest_head(&head)?;
        let view = v.view();
        let paths = &mut ViewPathResolver::new(&v.store, &view);
        let reason = self.keep.evaluate_keep_rules(v, &p.path, paths)?;
        let owns = self.owns_item(v, self.keep.item_by_head(v, &head)?.as_ref());
        let is_host = self.roles.hosts_volume(self.members.id(), v.name());

        let kept_since = |because: &str| (true, because.to_owned());
        let not_kept_since = |because: &str| (false, because.to_owned());
        let (kept, because) = match (owns, reason) {
            (Some(false), _) if self.roles.is_going() => not_kept_since("this node is draining"),
            (Some(true), BY_SHARE) => kept_since("the layout assigns a replica to this node"),
            (Some(false), BY_SHARE) => not_kept_since("the layout gives it to other nodes"),
            (_, KeepRuleReason::Keep(_)) if !is_host => {
                not_kept_since("this node does not host the volume")
            }
            (None, BY_SHARE) => {
                kept_since("no replication factor is set, so every node keeps everything")
            }
            (owns, reason) => (owns.unwrap_or_else(|| reason.is_kept()), reason.describe()),
        };
        let status = self.promises.local_copy_status(&(v.name().clone(), head));
        let status =
            status.ok_or_else(|| CommandError::failed("cannot read the file's manifest"))?;
        let ours = describe_holder(self.members.id(), self.options.name.clone(), status);
        Ok(FilePlacement {
            path: path_of(p),
            id: Cid::File(list.sha256.0),
            length: list.len,
            kept,
            because,
            placement: self.placement_of(v, &head)?,
            coming: (status.stored < status.len)
                .then(|| self.keep.describe_download(v, &head, kept)),
            nodes: Vec::from_iter(ours),
        })
    }

    /// Sets or removes a path's pin rule, and drops the copies of excluded files.
    pub(crate) async fn pin(self: &Arc<Self>, what: PinCommand) -> CommandResult<PinReport> {
        let v = self.volumes.require(what.volume)?;
        if what.kept == Some(true) && self.options.keep == KeepPolicy::None {
            return Err(CommandError::failed("this node runs with --keep none")
                .hint("start it with --keep pinned to pin files"));
        }

        let volume = v.clone();
        let path = what.path.clone();
        let kept = what.kept;
        let files = self.blocking(move |this| {
            let files = match files_at(&volume, &path) {
                // A rule also applies to future files, so the path need not hold a large file yet.
                Err(_) if kept != Some(false) || path.is_root() => Vec::new(),
                files => files?,
            };
            this.keep.set_pin_rule(&volume, path.as_bytes(), kept)?;
            Ok(files)
        });
        let files = files.await?;
        let mut out = PinReport {
            files: files.len() as u64,
            ..PinReport::default()
        };
        if kept == Some(false) {
            self.drop_all(&v, &files, &mut out).await?;
        }
        // Only a file that is not large by its size alone can have been converted.
        let mut convertible_bytes = 0;
        for p in &files {
            let file = (v.name().clone(), p.head);
            let status = self.blocking(move |this| Ok(this.promises.local_copy_status(&file)));
            if let Some(status) = status.await? {
                out.bytes += status.len;
                out.bytes_here += status.stored;
                if status.len <= LARGE_FILE_THRESHOLD {
                    convertible_bytes += status.len;
                }
            }
        }
        if kept == Some(false) && convertible_bytes > 0 {
            let measure = |_: &Arc<Self>, volume: &Arc<Volume>| {
                Ok(disk_space::measure_tree(
                    &volume.repo.path().join("objects"),
                ))
            };
            let bytes = self.blocking_with(&v, measure).await?;
            out.history_bytes = (bytes >= convertible_bytes / 4).then_some(bytes);
        }
        Ok(out)
    }

    /// Drops the local copies of `files` and records refusals in `out`.
    async fn drop_all(
        self: &Arc<Self>,
        v: &Arc<Volume>,
        files: &[LargeFileAtPath],
        out: &mut PinReport,
    ) -> CommandResult<()> {
        let volume = v.clone();
        // A wanted file may have the same content.
        let wanted = self.blocking(move |this| Ok(lock(&*this.keep.keep_state(&volume)?).wanted()));
        let wanted = wanted.await?;
        let mut heads: Vec<Oid> = files.iter().flat_map(|p| p.heads.iter().copied()).collect();
        heads.retain(|h| !wanted.contains(h));
        heads.sort_unstable();
        heads.dedup();
        let stays = self.eviction.drop_files(v, heads).await?;
        let is_voter = !v.ordered.voted_paths().is_empty();
        let why_wanted = if is_voter {
            "this node keeps it as a voter of an ordered directory, or for another file with the same bytes"
        } else {
            "another file with the same bytes is kept here"
        };

        for p in files {
            let why = p.heads.iter().find_map(|head| {
                if wanted.contains(head) {
                    Some(why_wanted.to_owned())
                } else {
                    stays.get(head).cloned()
                }
            });
            let Some(why) = why else { continue };
            if out.stays.len() < REFUSALS_MAX {
                let path = path_of(p);
                out.stays.push(DeferredDrop { path, why });
            } else {
                out.stays_more += 1;
            }
        }
        Ok(())
    }

    /// Optionally sets the node's tags, and lists the members' tags.
    pub(crate) async fn tags(
        self: &Arc<Self>,
        what: TagsCommand,
    ) -> CommandResult<Vec<MemberTags>> {
        let peers = self.members.require_peers()?;
        if let Some(set) = what.set {
            self.blocking(move |this| {
                this.roles.tags.set(set)?;
                this.publish_tags()?;
                Ok(this.keep.rescan_all()?)
            })
            .await?;
        }

        let states = peers.states();
        let describe = |member: MemberInfo| {
            let gossiped = |key| states.get(&member.node)?.get(key).cloned();
            let us = member.state == MemberState::Us;
            let (keeps, own_tags) = if us {
                (
                    Some(self.roles.shown_keep_policy().to_string()),
                    Some(self.roles.tags.to_gossip()),
                )
            } else {
                (gossiped(tags::KEY_KEEPS), gossiped(tags::KEY))
            };
            MemberTags {
                node: member.node.to_string(),
                name: member.name,
                us,
                keeps: keeps.unwrap_or_default(),
                tags: tags::parse(&own_tags.unwrap_or_default()),
            }
        };
        let mut out: Vec<_> = self.members.current().into_iter().map(describe).collect();
        out.sort_by(|a, b| (!a.us, &a.name).cmp(&(!b.us, &b.name)));
        Ok(out)
    }
}
