//! Judges the node's health, for `cellfs status --check`, `GET /v1/health` and the metrics.
//!
//! All of it is computed on request. Peers are asked for the content that is not here,
//! and why they lack commits.

pub mod commands;
pub mod departure;
mod metrics;
pub mod reports;
mod status;
pub mod summary;
mod traffic;

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_backups::BackupService;
use cellfs_backups::rescue::RescueService;
use cellfs_base::certificate::CertificateState;
use cellfs_base::config::NodeOptions;
use cellfs_base::jobs::Jobs;
use cellfs_base::readable::format_bytes;
use cellfs_base::sync::lock;
use cellfs_base::{clock, thread_panics};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::events::EventService;
use cellfs_cell::limits::LimitsStatus;
use cellfs_cell::members::MemberService;
use cellfs_cell::members::state_keys::{DISK_KEY, gossiped_disk};
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_cell::volumes::{HiddenFilesWait, MountedFolders, VolumeService};
use cellfs_content::placement::PlacementService;
use cellfs_content::scrub::ScrubService;
use cellfs_control::failure::CommandResult;
use cellfs_files::uploads::UploadService;
use cellfs_handover::availability::AvailabilityCheck;
use cellfs_handover::reports::HealthColor::{Red, Yellow};
use cellfs_handover::reports::{HealthColor, HealthReason};
use cellfs_mirrors::MirrorService;
use cellfs_mirrors::commands::MirrorState;
use cellfs_network::peers::{MemberState, PeerRefusal};
use cellfs_network::transfer::TransferService;
use cellfs_ordering::OrderingService;
use cellfs_plain::checkout::CheckoutService;
use cellfs_removal::FORMER_COPY_WARNING;
use cellfs_replication::ReplicationService;
use cellfs_replication::traffic::{PAUSE_WARNING, may_be_receiving, own_backlog};
use cellfs_retention::clocks::ClockWatch;
use cellfs_retention::volume_removal::describe_stranded_changes;
use cellfs_volume::committing::capture::describe_busy_files;

use self::reports::HealthReport;

/// Reasons in one report.
const REASONS_MAX: usize = 100;
/// With less free space, the journal cannot grow.
const FULL_BELOW_BYTES: u64 = 1 << 20;
/// The node turns yellow when a file has changed too fast for a commit for this long.
const BUSY_FILE_PATIENCE: Duration = Duration::from_secs(60);

/// Describes the node for people and monitors: its status, its health and its metrics.
#[expect(missing_docs, reason = "the fields are handles to other services")]
pub struct HealthService {
    pub options: Arc<NodeOptions>,
    pub members: Arc<MemberService>,
    pub roles: Arc<RoleService>,
    pub volumes: Arc<VolumeService>,
    pub events: Arc<EventService>,
    pub placement: Arc<PlacementService>,
    pub scrub: Arc<ScrubService>,
    pub replication: Arc<ReplicationService>,
    pub mirrors: Arc<MirrorService>,
    pub clocks: Arc<ClockWatch>,
    pub availability: Arc<AvailabilityCheck>,
    pub checkout: Arc<CheckoutService>,
    pub uploads: Arc<UploadService>,
    pub backups: Arc<BackupService>,
    pub rescue: Arc<RescueService>,
    pub transfers: TransferService,
    pub folders: Arc<dyn MountedFolders>,
    pub ordering: Arc<OrderingService>,
    pub jobs: Jobs,
    pub departure: Arc<departure::DepartureCheck>,
    /// Set by the HTTP port if it has TLS.
    pub certificate: Arc<Mutex<CertificateState>>,
}

impl fmt::Debug for HealthService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HealthService").finish_non_exhaustive()
    }
}

fn reason(status: HealthColor, code: &str, message: String) -> HealthReason {
    HealthReason {
        status,
        code: code.to_owned(),
        message,
    }
}

impl HealthService {
    /// Returns the node's health within a few seconds.
    pub async fn health(self: &Arc<Self>) -> CommandResult<HealthReport> {
        let mut reasons = self.blocking(|this| Ok(this.local_reasons())).await?;
        reasons.extend(self.availability.list_reasons().await?);
        reasons.extend(self.stall_reasons().await?);
        reasons.sort_by_key(|reason| std::cmp::Reverse(reason.status));
        reasons.truncate(REASONS_MAX);
        let worst = reasons.first().map(|reason| reason.status);
        Ok(HealthReport {
            status: worst.unwrap_or(HealthColor::Green),
            reasons,
        })
    }

    async fn stall_reasons(self: &Arc<Self>) -> CommandResult<Vec<HealthReason>> {
        let members =
            traffic::member_backlogs(self, |name| may_be_receiving(&self.replication, name))
                .await?;
        let theirs = members.into_iter().filter_map(|member| {
            Some(format!("member {}: {}", member.name, member.backlog.stall?))
        });
        let own = own_backlog(&self.replication).and_then(|backlog| backlog.stall);
        Ok(own
            .into_iter()
            .chain(theirs)
            .map(|why| reason(Yellow, "transfer-stalled", why))
            .collect())
    }

    /// Blocking.
    fn local_reasons(&self) -> Vec<HealthReason> {
        let mut failures: Vec<String> = self.volumes.open_failures().values().cloned().collect();
        for volume in self.volumes.all() {
            let refusal = volume.check_writable().err().map(|error| error.to_string());
            let why = refusal.or_else(|| volume.commit_error());
            failures.extend(why.map(|why| format!("volume {}: {why}", volume.name())));
        }

        let own_disk = self.events.report_disk_space();
        if own_disk.is_some_and(|disk| disk.free_bytes < FULL_BELOW_BYTES)
            || self.volumes.reserve.refuses_writes()
        {
            let second = ContentDisk(&self.options.state).status();
            let state_bytes = cellfs_base::disk_space::measure_usable(&self.options.state);
            let second =
                second.filter(|disk| disk.free_bytes.is_some_and(|free| free < state_bytes));
            let dir = second.map_or_else(|| self.options.state.clone(), |disk| disk.dir);
            failures.push(format!(
                "the disk of {} is full; free some space",
                dir.display()
            ));
        }

        let failing = failures.into_iter();
        let mut reasons: Vec<_> = failing.map(|why| reason(Red, "writes-fail", why)).collect();
        let failed_jobs = self
            .jobs
            .reports()
            .into_iter()
            .filter(|job| job.state.is_failing());
        reasons.extend(failed_jobs.map(|job| {
            let name = job.name;
            let why = job.last_error.unwrap_or_default();
            let message = format!(
                "job {name} was stopped by a bug, and restarts: {why}; see: cellfs status --jobs"
            );
            reason(Red, "job-failed", message)
        }));
        reasons.extend(thread_panics::list().into_iter().map(|why| {
            let message = format!("{why}; stop the node, and start it again");
            reason(Red, "job-failed", message)
        }));
        let losses = self.volumes.describe_damage().into_iter();
        reasons.extend(losses.map(|why| reason(Yellow, "state-damaged", why)));
        reasons.extend(self.member_reasons());
        reasons.extend(
            self.ordering
                .list_troubles()
                .into_iter()
                .map(|why| reason(Yellow, "ordering-blocked", why)),
        );
        let absence = ContentDisk(&self.options.state).require_presence().err();
        reasons.extend(absence.map(|absence| reason(Yellow, "content-disk-missing", absence.what)));
        let damaged = self.scrub.describe_damaged_packs().into_iter();
        reasons.extend(damaged.map(|why| reason(Yellow, "pack-damaged", why)));
        if let count @ 1.. = self.scrub.count_unrepaired() {
            let message = format!(
                "damaged large files, old versions and objects: {count}; start a node that has them. If no node has, \
                 replace or delete them, and remove the damaged versions with `cellfs volume purge PATH --at COMMIT`"
            );
            reasons.push(reason(Yellow, "content-damaged", message));
        }
        if let count @ 1.. = self.placement.count_overdue() {
            let message = format!(
                "large files and objects with fewer copies than their number: {count}; see: cellfs copies"
            );
            reasons.push(reason(Yellow, "copy-missing", message));
        }

        let downloads = self.transfers.status().downloads;
        if let count @ 1.. = downloads
            .iter()
            .filter(|download| download.stuck.is_some())
            .count()
        {
            let message = format!(
                "large files that this node should keep and cannot download: {count}; see: cellfs status"
            );
            reasons.push(reason(Yellow, "copy-missing", message));
        }
        for mirror in self.mirrors.mirror_statuses() {
            if let Some(why) = mirror
                .message
                .filter(|_| mirror.state == MirrorState::Failing)
            {
                let message = format!("mirror {}: {why}", mirror.url);
                reasons.push(reason(Yellow, "mirror-failing", message));
            }
        }

        let volumes = self.volumes.all();
        let full = volumes.iter().filter_map(|volume| {
            LimitsStatus::of(volume)?.describe_excess(&self.volumes.name_of(volume.name()))
        });
        reasons.extend(full.map(|why| reason(Yellow, "quota-full", why)));
        let awaited = volumes
            .iter()
            .filter_map(|volume| self.volumes.describe_awaited(volume.name()));
        reasons.extend(awaited.map(|why| reason(Yellow, "volume-incomplete", why)));
        let stranded = describe_stranded_changes(&self.volumes).into_iter();
        reasons.extend(stranded.map(|why| reason(Yellow, "volume-removed", why)));
        let stuck = volumes
            .iter()
            .filter_map(|volume| volume.warnings().line("prune"));
        reasons.extend(stuck.map(|why| reason(Yellow, "removal-failing", why)));
        let former = volumes
            .iter()
            .filter_map(|volume| volume.warnings().line(FORMER_COPY_WARNING));
        reasons.extend(former.map(|why| reason(Yellow, "changes-refused", why)));
        for (why, waited) in volumes
            .iter()
            .flat_map(|volume| describe_busy_files(volume))
        {
            reasons
                .extend((waited >= BUSY_FILE_PATIENCE).then(|| reason(Yellow, "file-busy", why)));
        }
        if self.checkout.is_incomplete() {
            let message = "the first checkout is not complete yet; see: cellfs status";
            reasons.push(reason(Red, "checkout-incomplete", message.to_owned()));
        }
        let outdated = self.checkout.list_failures().into_iter();
        reasons.extend(outdated.map(|why| reason(Yellow, "checkout-behind", why)));
        let hidden = volumes.iter().flat_map(|volume| {
            self.folders
                .describe_unadopted_files(volume, HiddenFilesWait::Brief)
        });
        reasons.extend(hidden.map(|why| reason(Yellow, "files-hidden", why)));
        let dead = self.folders.describe_dead_mounts().into_iter();
        reasons.extend(dead.map(|why| reason(Yellow, "mount-dead", why)));
        let unprotected = self.backups.list_problems().into_iter();
        reasons.extend(unprotected.map(|why| reason(Yellow, "backup-incomplete", why)));
        let delay = self.events.failure();
        reasons.extend(delay.map(|why| reason(Yellow, "events-delayed", why)));
        let problems = self.certificate_problems().into_iter();
        reasons.extend(problems.map(|(code, why)| reason(Yellow, code, why)));
        reasons
    }

    fn certificate_problems(&self) -> Vec<(&'static str, String)> {
        lock(&self.certificate).list_problems(clock::now_ns() / 1_000_000_000)
    }

    fn member_reasons(&self) -> Vec<HealthReason> {
        let Some(peers) = self.members.peers() else {
            return Vec::new();
        };
        let mut reasons = Vec::new();
        let states = peers.states_with_keys(|key| key == DISK_KEY);
        let is_outside = !peers.is_member(self.members.id()) || peers.is_refused_as_forgotten();
        if is_outside {
            let message = "this node is no longer a member, so its writes reach no other node. If a thief has forgotten it, \
                           run on another administrator: cellfs node forget THIEF --stolen --readmit NODE";
            reasons.push(reason(Red, "not-a-member", message.to_owned()));
        }
        let disputes = self.members.describe_disputes().into_iter();
        reasons.extend(disputes.map(|why| reason(Red, "members-disputed", why)));
        if peers
            .refusals()
            .into_values()
            .any(|refusal| refusal == PeerRefusal::Cloned)
        {
            reasons.push(reason(
                Red,
                "identity-cloned",
                PeerRefusal::Cloned.to_string(),
            ));
        }
        let refused = self.describe_refused_changes().into_iter();
        reasons.extend(refused.map(|why| reason(Yellow, "changes-refused", why)));
        let clones = self.members.describe_clones().into_iter();
        reasons.extend(clones.map(|why| reason(Yellow, "identity-cloned", why)));
        let withheld = self.members.describe_withheld_join();
        reasons.extend(withheld.map(|why| reason(Yellow, "join-withheld", why)));
        if peers.is_paused() {
            reasons.push(reason(Yellow, "paused", PAUSE_WARNING.to_owned()));
            return reasons;
        }

        let mut disputing = peers.refusals();
        disputing.retain(|_, refusal| *refusal == PeerRefusal::Disputed);
        let refusals = self.members.refusal_warnings().into_iter();
        reasons.extend(refusals.map(|why| reason(Yellow, "member-refuses", why)));
        for member in peers.members() {
            let name = &member.name;
            let disk = states.get(&member.node).and_then(gossiped_disk);
            // A member that this node refuses, or that refuses it, has a reason of its own.
            let is_refused = is_outside
                || peers.is_in_dispute(member.node)
                || disputing.contains_key(&member.node);
            if member.state == MemberState::Unreachable && !is_refused {
                let message =
                    format!("member {name} is unreachable, and catches up when it returns");
                reasons.push(reason(Yellow, "member-unreachable", message));
            } else if let Some(disk) = disk.filter(|disk| disk.is_low) {
                let free = format_bytes(disk.free_bytes);
                let message = format!("member {name} has only {free} of disk space left");
                reasons.push(reason(Yellow, "disk-low", message));
            }
        }
        reasons
    }
}
