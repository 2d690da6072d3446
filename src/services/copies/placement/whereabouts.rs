//! Handlers for the commands on large-file placement: `where`, `why`, `pin`, `unpin`, `drop` and
//! `tags`.
//!
//! Invariant: a peer's copy status is queried for every command and never cached. Threads: the
//! runtime, with disk access on blocking threads.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::PlacementService;
use crate::base::cid::Cid;
use crate::base::config::KeepPolicy;
use crate::base::id::{NodeId, Oid};
use crate::base::path::VolumePath;
use crate::base::readable::format_bytes;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::MemberState;
use crate::services::blocking::Blocking;
use crate::services::copies::commands::{PinCommand, TagsCommand};
use crate::services::copies::keep::rules::KeepRuleReason;
use crate::services::copies::reports::{
    DeferredDrop, FileHolder, FilePlacement, MemberTags, PinReport, PlacementReport,
};
use crate::services::roles::tags;
use crate::services::volumes::commands::PathRequest;
use crate::volume::Volume;
use crate::volume::paths::{LargeFileAtPath, ViewPathResolver};

/// Maximum number of files per response.
const FILES_MAX: usize = 200;
/// Maximum number of refused drops listed with a reason.
const REFUSALS_MAX: usize = 100;

impl KeepRuleReason {
    fn describe(&self) -> String {
        match self {
            Self::Rule(path) => {
                let path = VolumePath::new(path).unwrap_or_default();
                format!("a pin or drop rule covers {}", display_path(&path))
            }
            Self::Tag(tag) => format!("it is for tag {tag}, which this node has"),
            Self::NoTag(None) => {
                "--keep tagged, and .gitattributes gives it no keep=TAG".to_owned()
            }
            Self::NoTag(Some(tags)) => {
                format!("it is for tag {tags}, which this node does not have")
            }
            Self::Keep(keep) => format!("--keep {keep}"),
        }
    }
}

/// Formats a path for display.
fn display_path(path: &VolumePath) -> String {
    match path.is_root() {
        true => "the whole volume".to_owned(),
        false => path.to_string(),
    }
}

/// Returns the large files at or below a path. Blocking.
fn files_at(v: &Arc<Volume>, path: &VolumePath) -> CommandResult<Vec<LargeFileAtPath>> {
    v.flush_held().map_err(CommandError::failed)?;
    let files = ViewPathResolver::new(v, &v.view()).large_files_below(path.as_bytes());
    let files = files.map_err(CommandError::failed)?;
    if files.is_empty() {
        let what = format!("there is no large file at {}", display_path(path));
        return Err(CommandError::failed(what).hint(format!(
            "every node keeps files of up to {}; larger files are listed once they are closed",
            format_bytes(crate::base::limit::LARGE_FILE_THRESHOLD)
        )));
    }
    Ok(files)
}

fn path_of(p: &LargeFileAtPath) -> VolumePath {
    VolumePath::new(&p.path).unwrap_or_default()
}

impl PlacementService {
    /// Lists the large files at a path and the nodes holding the files.
    pub(crate) async fn whereabouts(
        self: &Arc<Self>,
        what: PathRequest,
    ) -> CommandResult<PlacementReport> {
        let v = self.volumes.require(what.volume)?;
        let (volume, path) = (v.clone(), what.path.clone());
        let local = self.blocking(move |_| {
            crate::services::volumes::local_paths::local_ancestor(&volume, &path)
        });
        if let Some(local) = local.await? {
            return Ok(PlacementReport {
                local: Some(local),
                ..PlacementReport::default()
            });
        }
        self.refresh_claims().await;
        let volume = v.clone();
        let (files, more) = self
            .blocking(move |n| {
                let mut files = files_at(&volume, &what.path)?;
                n.keep.scan_now(&volume).map_err(CommandError::failed)?;
                let more = files.len().saturating_sub(FILES_MAX) as u64;
                files.truncate(FILES_MAX);
                let status = files.iter().map(|p| n.local_placement(&volume, p));
                let status: Vec<FilePlacement> = status.collect::<CommandResult<_>>()?;
                Ok((files.into_iter().zip(status).collect::<Vec<_>>(), more))
            })
            .await?;
        let mut out = PlacementReport {
            more,
            ..PlacementReport::default()
        };
        let peers = self.members.require_peers()?;
        let connected: Vec<NodeId> = peers.connected().into_iter().map(|(n, _)| n).collect();
        let names = peers.members();
        let out_of_reach = names.iter().filter(|m| {
            let is_other = matches!(m.state, MemberState::Alive | MemberState::Unreachable);
            is_other && !connected.contains(&m.node)
        });
        out.silent = out_of_reach.map(|m| m.name.clone()).collect();
        for (placed, mut file) in files {
            let name = (v.name().clone(), placed.head);
            let name = &name;
            let one = |peer: NodeId| async move {
                (peer, self.promises.peer_copy_status(peer, name).await)
            };
            let mut asked: FuturesUnordered<_> = connected.iter().map(|p| one(*p)).collect();
            while let Some((peer, status)) = asked.next().await {
                match status {
                    Some(status) if status.stored > 0 => file.nodes.push(FileHolder {
                        node: peer.to_string(),
                        name: self.members.name_of(peer),
                        bytes: status.stored,
                        keeps: status.retained,
                    }),
                    Some(_) => {}
                    None => out.silent.push(self.members.name_of(peer)),
                }
            }
            // List the local node first.
            let ours = self.members.id().to_string();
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
        let list = v.manifest_head(&head).map_err(CommandError::failed)?;
        let view = v.view();
        let judged =
            self.keep
                .evaluate_keep_rules(v, &p.path, &mut ViewPathResolver::new(v, &view));
        let (kept, reason) = judged.map_err(CommandError::failed)?;
        let item = self
            .keep
            .item_by_head(v, &head)
            .map_err(CommandError::failed)?;
        let basis = self.keep.keep_basis(v.name());
        let (kept, because) = match (self.owns_item(v, item.as_ref()), reason) {
            (Some(false), _) if basis.is_draining => (false, "this node is draining".to_owned()),
            (Some(true), KeepRuleReason::Keep(KeepPolicy::Share)) => {
                (true, "the layout makes this node an owner".to_owned())
            }
            (Some(false), KeepRuleReason::Keep(KeepPolicy::Share)) => {
                (false, "the layout gives it to other nodes".to_owned())
            }
            (_, KeepRuleReason::Keep(_))
                if !self.roles.hosts_volume(self.members.id(), v.name()) =>
            {
                (false, "this node does not host the volume".to_owned())
            }
            (None, KeepRuleReason::Keep(KeepPolicy::Share)) => (
                true,
                "--keep all, which share means without a number of copies".to_owned(),
            ),
            (owns, reason) => (owns.unwrap_or(kept), reason.describe()),
        };
        let status = self.promises.local_copy_status(&(v.name().clone(), head));
        let status =
            status.ok_or_else(|| CommandError::failed("cannot read the file's manifest"))?;
        let ours = FileHolder {
            node: self.members.id().to_string(),
            name: self.options.name.clone(),
            bytes: status.stored,
            keeps: status.retained,
        };
        Ok(FilePlacement {
            path: path_of(p),
            id: Cid::File(list.sha256.0),
            length: list.len,
            kept,
            because,
            placement: self.placement_of(v, &head)?,
            coming: (status.stored < status.len).then(|| self.describe_download(v, &head, kept)),
            nodes: Vec::from([ours].map(|h| (h.bytes > 0).then_some(h)))
                .into_iter()
                .flatten()
                .collect(),
        })
    }

    fn describe_download(&self, v: &Volume, head: &Oid, kept: bool) -> String {
        let s = self.transfers.status();
        let of = s
            .downloads
            .iter()
            .find(|f| f.volume == *v.name() && f.head == *head);
        match of {
            Some(f) => match &f.stuck {
                Some(why) => format!("download stalled: {why}"),
                None if f.rate > 0 => format!(
                    "downloading: {} of {} left, {}/s",
                    format_bytes(f.left),
                    format_bytes(f.total),
                    format_bytes(f.rate)
                ),
                None => "download requested".to_owned(),
            },
            None if kept => format!("queued for download; {} files are waiting", s.waiting),
            None => "content is fetched when it is read".to_owned(),
        }
    }

    /// Sets or removes a path's pin rule, and drops the copies of excluded files.
    pub(crate) async fn pin(self: &Arc<Self>, what: PinCommand) -> CommandResult<PinReport> {
        let v = self.volumes.require(what.volume)?;
        if what.kept == Some(true) && self.options.keep == KeepPolicy::None {
            return Err(CommandError::failed("this node runs with --keep none")
                .hint("start it with --keep pinned to pin files"));
        }
        let (volume, path, kept) = (v.clone(), what.path.clone(), what.kept);
        let files = self
            .blocking(move |this| {
                let files = match files_at(&volume, &path) {
                    // A rule also applies to future files, so the path need not hold a large file
                    // yet.
                    Err(_) if kept != Some(false) || path.is_root() => Vec::new(),
                    files => files?,
                };
                let result = this.keep.set_pin_rule(&volume, path.as_bytes(), kept);
                result.map_err(CommandError::failed)?;
                Ok(files)
            })
            .await?;
        let mut out = PinReport {
            files: files.len() as u64,
            ..PinReport::default()
        };
        if kept == Some(false) {
            self.drop_all(&v, &files, &mut out).await?;
        }
        for p in &files {
            let file = (v.name().clone(), p.head);
            let status = self
                .blocking(move |this| Ok(this.promises.local_copy_status(&file)))
                .await?;
            if let Some(status) = status {
                out.bytes += status.len;
                out.bytes_here += status.stored;
            }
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
        let wanted = self
            .blocking(move |this| {
                let state = this
                    .keep
                    .keep_state(&volume)
                    .map_err(CommandError::failed)?;
                let wanted = lock(&state).wanted();
                Ok(wanted)
            })
            .await?;
        let mut heads: Vec<Oid> = files.iter().flat_map(|p| p.heads.iter().copied()).collect();
        heads.retain(|h| !wanted.contains(h));
        heads.sort_unstable();
        heads.dedup();
        let stays = self.drop_files(v, heads).await?;
        for p in files {
            let why = p.heads.iter().find_map(|h| match wanted.contains(h) {
                true => Some("another file with the same bytes is kept here".to_owned()),
                false => stays.get(h).cloned(),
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
        let peers = self.members.require_peers()?.clone();
        if let Some(set) = what.set {
            self.blocking(move |this| {
                this.roles.tags.set(set).map_err(|why| {
                    CommandError::usage(why).hint("for example: cellfs tags --set ssd,berlin")
                })?;
                this.publish_tags()?;
                this.keep.rescan_all().map_err(CommandError::failed)
            })
            .await?;
        }
        let states = peers.states();
        let of = |node: &NodeId, key: &str| states.get(node).and_then(|s| s.get(key).cloned());
        let all = peers.members().into_iter();
        let all = all.filter(|m| {
            matches!(
                m.state,
                MemberState::Us | MemberState::Alive | MemberState::Unreachable
            )
        });
        let mut out: Vec<MemberTags> = all
            .map(|m| {
                let us = matches!(m.state, MemberState::Us);
                let status = of(&m.node, tags::KEY).unwrap_or_default();
                let status = if us {
                    self.roles.tags.to_gossip()
                } else {
                    status
                };
                let keeps = of(&m.node, tags::KEY_KEEPS).unwrap_or_default();
                MemberTags {
                    node: m.node.to_string(),
                    name: m.name,
                    us,
                    keeps: match us {
                        true => self.roles.shown_keep_policy().to_string(),
                        false => keeps,
                    },
                    tags: tags::parse(&status),
                }
            })
            .collect();
        out.sort_by(|a, b| (!a.us, &a.name).cmp(&(!b.us, &b.name)));
        Ok(out)
    }

    /// Gossips the node's tags and `--keep` policy.
    pub(crate) fn publish_tags(&self) -> CommandResult<()> {
        let peers = self.members.require_peers()?;
        peers.set_state(tags::KEY, &self.roles.tags.to_gossip())?;
        self.gossip_own_facts()?;
        peers.set_state(tags::KEY_KEEPS, &self.roles.shown_keep_policy().to_string())?;
        self.events.mark_members();
        Ok(())
    }
}
