//! Collects the node's status, for `cellfs status` and `GET /v1/status`. Blocking.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cellfs_base::config::KeepPolicy;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::kernel::FuseFeatures;
use cellfs_base::path::quote_for_shell;
use cellfs_base::readable::format_count;
use cellfs_cell::limits::LimitsStatus;
use cellfs_cell::members::state_keys::{VERSION_KEY, gossiped_disk};
use cellfs_cell::volumes::admission::describe_admission;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_network::peers;
use cellfs_network::peers::{MemberState, PeerPath};
use cellfs_network::transfer::DownloadStatus;
use cellfs_replication::reports::{PeerState, PeerStatus};
use cellfs_replication::traffic::PAUSE_WARNING;
use cellfs_retention::purge::holds::describe_held_purges;
use cellfs_volume::Volume;
use cellfs_volume::committing::capture::describe_busy_files;
use cellfs_volume::committing::holds::HeldPath;
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::recovery::surviving_writers::describe_files_aside;

use super::HealthService;
use super::reports::{HeadStatus, NodeStatus, TransferSource, TransferStatus, VolumeStatus};

/// The most machines that the status names for waiting to join.
const APPLICANTS_MAX: usize = 5;
/// The most files that the status names for showing an earlier state.
const HELD_PATHS_MAX: usize = 10;

/// Returns whether the volume's root has an entry hidden by the virtual `.cellfs` directory.
pub(crate) fn has_shadowed_entry(v: &Volume) -> bool {
    let view = v.view();
    let name = cellfs_base::name::SNAPSHOT_DIR_NAME;
    let found = cellfs_model::record::git_tree::find(&*view.stage, &view.tree, name);
    found.is_ok_and(|e| e.is_some())
}

/// Says where the folders show something earlier, because newer content has not arrived.
fn describe_holds(volume: &Volume) -> Vec<String> {
    let name = volume.name();
    let held = match volume.holds.held_paths() {
        Ok(held) => held,
        Err(error) => {
            return vec![format!(
                "volume {name}: cannot list the held files: {error}"
            )];
        }
    };
    let describe = |HeldPath { path, is_group }: &HeldPath| {
        if *is_group {
            format!(
                "volume {name}: {path} has not arrived, so the files that belong with it show their \
                 earlier state"
            )
        } else {
            format!(
                "volume {name}: {path} shows its last complete version, because the newer version \
                 has not arrived and no connected node has it; an edit now makes a conflict"
            )
        }
    };
    let mut lines: Vec<_> = held.iter().take(HELD_PATHS_MAX).map(describe).collect();
    if let more @ 1.. = held.len().saturating_sub(HELD_PATHS_MAX) {
        let files = format_count(more as u64, "more file waits", "more files wait");
        lines.push(format!(
            "volume {name}: {files} for newer content; see: cellfs info PATH"
        ));
    }
    lines
}

/// Returns the path of a file that has a version of large content now.
fn find_path_of_content(volume: &Volume, head: Oid) -> Option<String> {
    let found = volume
        .large
        .with_file_list(|files| files.heads().find(|(_, own)| *own == head));
    let (id, _) = found.ok()??;
    let path = ViewPathResolver::new(&volume.store, &volume.view())
        .path(id)
        .ok()??;
    Some(String::from_utf8_lossy(&path).into_owned())
}

/// Names the directories that keep this node from finishing the volume's purges.
fn describe_unsearched_dirs(volume: &Volume) -> Vec<String> {
    let dirs = volume.list_unsearched_dirs();
    let has_purges = || {
        volume
            .remover
            .removals()
            .is_ok_and(|removals| !removals.purges.is_empty())
    };
    if dirs.is_empty() || !has_purges() {
        return Vec::new();
    }
    let describe = |dir: &PathBuf| {
        format!(
            "volume {}: purged content may be among the files that were set aside in {}; take what you need, \
             then run: cellfs space remove {}",
            volume.name(),
            dir.display(),
            quote_for_shell(dir)
        )
    };
    dirs.iter().map(describe).collect()
}

/// Names the members that a ticket has admitted beyond its number of uses.
fn describe_surplus_members(members: &[peers::MemberInfo]) -> Vec<String> {
    let describe = |member: &peers::MemberInfo| {
        format!(
            "{} joined with a ticket that was already used up. If that machine is not yours, run: cellfs node forget \
             {}. If it is, start it with: --new-identity --join TICKET, and then forget that id",
            member.name,
            member.node.short()
        )
    };
    let surplus = members.iter().filter(|member| member.surplus);
    surplus.map(describe).collect()
}

/// Names the machines that wait for their admission. Anybody can ask, so the list is short and is no warning.
fn describe_applicants(members: &[peers::MemberInfo]) -> Vec<String> {
    let describe = |member: &peers::MemberInfo| {
        let MemberState::Pending { code, .. } = &member.state else {
            return None;
        };
        Some(format!(
            "{} wants to join. If that machine shows the code {code}, let it in with: cellfs node admit {code}",
            member.name
        ))
    };
    members
        .iter()
        .filter_map(describe)
        .take(APPLICANTS_MAX)
        .collect()
}

/// Tells the only administrator of a cell with writers what its loss would mean.
fn describe_only_administrator(members: &[peers::MemberInfo], me: NodeId) -> Option<String> {
    let has_role = |member: &&peers::MemberInfo, role| {
        member.role == Some(role)
            && !matches!(member.state, MemberState::Left | MemberState::Forgotten)
    };
    let administrators = members
        .iter()
        .filter(|member| has_role(member, peers::MemberRole::Admin));
    let is_only = administrators.map(|member| member.node).eq([me]);
    let has_writers = members
        .iter()
        .any(|member| has_role(&member, peers::MemberRole::Writer));
    (is_only && has_writers).then(|| {
        "this node is the cell's only administrator. If it is lost, the writers keep the files, but cannot invite or \
         forget a machine. To add an administrator: cellfs invite --role admin"
            .to_owned()
    })
}

/// Describes a peer. Returns `None` for this node, and for a node that waits to be admitted.
pub(crate) fn peer_status(
    state: Option<&BTreeMap<String, String>>,
    m: peers::MemberInfo,
    lags: &BTreeMap<NodeId, u64>,
) -> Option<PeerStatus> {
    let peer_state = match m.state {
        MemberState::Us | MemberState::Pending { .. } => return None,
        MemberState::Alive if m.connected => PeerState::Connected,
        MemberState::Alive => PeerState::Alive,
        MemberState::Unreachable => PeerState::Unreachable,
        MemberState::Left => PeerState::Left,
        MemberState::Forgotten => PeerState::Forgotten,
    };
    let (path, via) = match &m.path {
        None => (None, &[][..]),
        Some(PeerPath::Local) => (Some("local"), &[][..]),
        Some(PeerPath::Direct) => (Some("direct"), &[][..]),
        Some(PeerPath::Tcp) => (Some("tcp"), &[][..]),
        Some(PeerPath::OnDemand) => (Some("on-demand"), &[][..]),
        Some(PeerPath::Forwarded(via)) => (Some("forwarded"), &via[..]),
    };
    Some(PeerStatus {
        path: path.map(str::to_owned),
        via: via.iter().map(ToString::to_string).collect(),
        last_seen: m.last_seen_ms.map(|ms| ms / 1000),
        free_bytes: state.and_then(gossiped_disk).map(|disk| disk.free_bytes),
        version: m
            .version
            .clone()
            .or_else(|| state?.get(VERSION_KEY).cloned()),
        lag: lags.get(&m.node).copied(),
        node: m.node.to_string(),
        state: peer_state,
        name: m.name,
        addr: m.addr.map(|a| a.to_string()),
        port: m.port,
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a round trip in whole milliseconds"
        )]
        rtt_ms: m.rtt_ms.map(|r| r.round() as u64),
    })
}

impl HealthService {
    /// Returns a warning for `cellfs status` while this node keeps nothing.
    fn describe_drain(&self) -> Option<String> {
        self.roles.is_draining(self.members.id()).then(|| {
            let name = self.members.argument_for(self.members.id());
            format!(
                "this node is draining and keeps no large content; undo: cellfs node drain {name} --cancel"
            )
        })
    }

    /// Collects the node's state for `cellfs status`.
    pub fn current_status(&self) -> NodeStatus {
        let peers = self.members.peers();
        let lags = self.replication.peer_lags();
        let all = peers.map(|peers| peers.members()).unwrap_or_default();
        let states = peers.map(|peers| peers.states()).unwrap_or_default();
        let free_bytes = self.events.report_disk_space().map(|disk| disk.free_bytes);
        let mut warnings = self.warnings();
        warnings.extend(self.members.describe_disputes());
        warnings.extend(self.members.describe_clones());
        warnings.extend(self.members.describe_withheld_join());
        warnings.extend(describe_surplus_members(&all));
        warnings.extend(self.members.refusal_warnings());
        warnings.extend(self.backups.list_problems());
        warnings.extend(self.backups.describe_waiting());
        warnings.extend(self.rescue.list_warnings());
        warnings.extend(self.describe_refused_changes());
        warnings.extend(self.events.failure());
        warnings.extend(self.describe_drain());
        warnings.extend(self.ordering.list_troubles());
        warnings.extend(self.ordering.describe_empty_seats());
        warnings.extend(self.volumes.describe_damage());
        warnings.extend(cellfs_base::thread_panics::list());
        let content_disk = ContentDisk(&self.options.state).status();
        warnings.extend(
            content_disk
                .as_ref()
                .and_then(|disk| disk.describe_absence()),
        );
        warnings.extend(self.checkout.list_failures());
        warnings.extend(self.uploads.describe_discarded());
        warnings.extend(self.folders.describe_hidden_files());
        warnings.extend(self.folders.describe_dead_mounts());
        warnings.extend(self.folders.describe_unseen_programs());
        warnings.extend(self.members.describe_replaced_secret());
        warnings.extend(cellfs_base::git_program::describe_absence());
        warnings.extend(
            self.certificate_problems()
                .into_iter()
                .map(|(_, problem)| problem),
        );
        warnings.extend(peers.iter().flat_map(|peer| peer.describe_reach_failures()));
        let is_paused = peers.is_some_and(|peers| peers.is_paused());
        warnings.extend(is_paused.then(|| PAUSE_WARNING.to_owned()));
        let mut volumes = Vec::new();
        let mut hints = describe_applicants(&all);
        if !hints.is_empty() {
            let opened = self.volumes.list_volumes().unwrap_or_default();
            let mounts = self.folders.list();
            hints.push(describe_admission(
                peers::MemberRole::Admin,
                &opened,
                &mounts,
            ));
        }
        hints.extend(describe_only_administrator(&all, self.members.id()));
        for volume in self.volumes.all() {
            if self.roles.shown_keep_policy() != KeepPolicy::All {
                hints.extend(self.volumes.suggest_media_rule(&volume));
            }
            warnings.extend(self.volumes.attribute_warnings(&volume));
            warnings.extend(self.ordering.list_warnings(&volume));
            warnings.extend(describe_holds(&volume));
            warnings.extend(describe_unsearched_dirs(&volume));
            let name = self.volumes.name_of(volume.name());
            warnings.extend(describe_held_purges(&volume, &name));
            volumes.push(self.volume_status(&volume, &mut warnings));
        }
        let unopened = Vec::from_iter(self.volumes.open_failures().keys().cloned());
        let name_of = |id| self.volumes.name_of(id).to_string();
        NodeStatus {
            unopened: unopened.iter().map(name_of).collect(),
            node: self.members.id().to_string(),
            pid: std::process::id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            name: self.options.name.clone(),
            listen: self.options.listen.to_string(),
            ssh_listen: self.options.ssh.listen.map(|addr| addr.to_string()),
            checkout: self.options.checkout.clone(),
            cell: peers
                .map(|peers| peers.cell().to_string())
                .unwrap_or_default(),
            state: self.options.state.clone(),
            free_bytes,
            mirrors: self.mirrors.mirror_statuses(),
            warnings,
            peers: all
                .into_iter()
                .filter_map(|m| peer_status(states.get(&m.node), m, &lags))
                .collect(),
            mounts: self.folders.list(),
            kernel: FuseFeatures::detected(),
            jobs: self.jobs.reports(),
            volumes,
            transfer: self.transfer_status(),
            copies: self.placement.copies_status(),
            hints,
            repairs: self.scrub.describe_repairs(),
            ordering: self.ordering.status(),
            uploads: self.uploads.list_uploads(),
            content_disk,
        }
    }

    pub(crate) fn volume_status(&self, v: &Volume, warnings: &mut Vec<String>) -> VolumeStatus {
        let (local, local_warnings) = cellfs_cell::volumes::local_paths::summarize(v);
        warnings.extend(self.volumes.describe_awaited(v.name()));
        warnings.extend(self.volumes.store_warnings(v));
        warnings.extend(local_warnings);
        warnings.extend(self.volumes.syncthing_warnings(v));
        warnings.extend(cellfs_cell::volumes::left_behind::list_warnings(v));
        let view = v.view();
        let limits = LimitsStatus::of(v);
        warnings.extend(
            limits
                .as_ref()
                .and_then(|limits| limits.describe_excess(&self.volumes.name_of(v.name()))),
        );
        let behind = self.replication.behind(v.name()) as u64;
        VolumeStatus {
            limits,
            name: v.name().to_string(),
            view: view.commit.map(|c| c.to_string()),
            heads: view
                .heads
                .iter()
                .map(|h| HeadStatus {
                    node: h.node.to_string(),
                    branch: h.stamp.branch.to_string(),
                    seq: h.stamp.seq,
                    id: h.id.to_string(),
                    content: h.content.map(|c| c.to_string()).unwrap_or_default(),
                })
                .collect(),
            dirty: v.dirty() as u64,
            behind,
            incomplete: self.volumes.is_awaited(v.name()),
            local,
            journal: match v.journal.poisoned() {
                None => "ok".to_owned(),
                Some(why) => format!("poisoned: {why}"),
            },
            sync: self
                .replication
                .fetches()
                .get(v.name())
                .map(|f| f.progress()),
        }
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let clocks = self.clocks.list_warnings().into_iter();
        let volumes = self.volumes.all();
        let full = volumes.iter().filter(|v| v.is_waiting_for_space()).map(|v| {
            format!(
                "volume {}: the disk was full when the node started: reads work, but nothing is \
                 written until there is room",
                v.name()
            )
        });
        let troubles = volumes.iter().filter_map(|v| {
            let why = v.commit_error()?;
            Some(format!(
                "volume {}: commits fail, so writes stay in the journal: {why}",
                v.name()
            ))
        });
        let hidden = volumes.iter().filter(|v| has_shadowed_entry(v)).map(|v| {
            format!(
                "volume {}: the top-level entry .cellfs is not shown in folders; rename it in a \
                 clone: git mv .cellfs NAME",
                v.name()
            )
        });
        let aside = volumes.iter().filter_map(|v| {
            let (dir, n) = v.kept_aside()?;
            let what = if n == 1 {
                "file that is"
            } else {
                "files that are"
            };
            Some(format!(
                "volume {}: {n} {what} in no commit: copy the files you need from {}, then \
                 run: cellfs space remove {}",
                v.name(),
                dir.display(),
                quote_for_shell(&dir)
            ))
        });
        let refusal = self.volumes.reserve.refuses_writes().then(|| {
            "writes fail with \"No space left on device\": free some space on the disk, or purge files"
                .to_owned()
        });
        let all = clocks.chain(full).chain(troubles).chain(refusal);
        let all = all.chain(volumes.iter().flat_map(|v| v.warnings().lines()));
        let busy = volumes.iter().flat_map(|v| describe_busy_files(v));
        let all = all.chain(busy.map(|(sentence, _)| sentence));
        let all = all.chain(volumes.iter().flat_map(|v| describe_files_aside(v)));
        let unopened = self.volumes.open_failures().clone();
        let all = all
            .chain(unopened.into_values())
            .chain(self.volumes.describe_removed());
        all.chain(hidden).chain(aside).collect()
    }

    pub(crate) fn transfer_status(&self) -> Option<TransferStatus> {
        let s = self.transfers.status();
        let source = |(node, bytes_done, rate): &(NodeId, u64, u64)| TransferSource {
            node: node.to_string(),
            bytes_done: *bytes_done,
            rate: *rate,
        };
        (s.files + s.waiting + s.bytes_done > 0).then(|| TransferStatus {
            files: s.files,
            waiting: s.waiting,
            bytes_done: s.bytes_done,
            bytes_left: s.bytes_left,
            rate: s.rate,
            seconds_left: s.seconds_left(),
            from: s.from.iter().map(source).collect(),
            stuck: self.name_stuck_files(&s),
        })
    }

    /// Returns the reasons for stalled downloads, with the path of each current file in place of its hash.
    fn name_stuck_files(&self, status: &DownloadStatus) -> Vec<String> {
        let mut lines = status.stuck.clone();
        for download in &status.downloads {
            let start = format!("volume {}, incomplete large file ", download.volume);
            let by_hash = format!("{start}{}", download.head.to_hex_with_len(10));
            if let Some(line) = lines.iter_mut().find(|line| line.starts_with(&by_hash))
                && let Some(volume) = self.volumes.get(&download.volume)
                && let Some(path) = find_path_of_content(&volume, download.head)
            {
                line.replace_range(start.len()..by_hash.len(), &path);
            }
        }
        lines
    }

    /// Names the volumes in which a read-only member has commits that no other member accepts from it.
    pub(super) fn describe_refused_changes(&self) -> Vec<String> {
        let Some(peers) = self.members.peers().filter(|_| self.members.is_read_only) else {
            return Vec::new();
        };
        let me = self.members.id();
        let is_refused =
            |author| author == me || !(peers.is_member(author) || peers.may_pass_on(me, author));
        let mut diverged = self.volumes.all();
        diverged.retain(|volume| volume.view().heads.iter().any(|head| is_refused(head.node)));
        let diverged = diverged.iter().map(|volume| {
            format!(
                "volume {} has changes from before this node became a read-only member, which the \
                 other members refuse; copy what you need, stop the node, and remove {}. To send them instead, \
                 join with a writer's ticket and --new-identity",
                volume.name(),
                volume.dir().display()
            )
        });
        diverged.collect()
    }
}
