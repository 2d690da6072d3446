//! Collects the page of `GET /metrics`. Nothing is sampled in the background.

use std::sync::Arc;

use cellfs_base::jobs::{JobReport, JobState};
use cellfs_base::metrics::MetricsPage;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::CommandResult;
use cellfs_mirrors::commands::MirrorState;

use super::HealthService;
use super::reports::NodeStatus;

impl HealthService {
    /// Returns all metrics in Prometheus' text format.
    /// `received` and `sent` count the bytes on the port.
    pub async fn metrics(self: &Arc<Self>, received: u64, sent: u64) -> CommandResult<String> {
        let health = self.health().await?.status;
        self.blocking(move |this| {
            let mut page = MetricsPage::default();
            let status = this.current_status();
            page.add("health", "0 is green, 1 yellow, 2 red.", &[], health as u8);
            this.add_node_metrics(&mut page, &status, received, sent);
            this.add_member_metrics(&mut page, &status);
            this.add_queue_metrics(&mut page, &status);
            add_job_metrics(&mut page, &status.jobs);
            page.add(
                "compressed_bytes_total",
                "Bytes that the node has compressed, for its disk or for other nodes.",
                &[],
                cellfs_base::compression::compressed_bytes(),
            );
            page.add_operations();
            Ok(page.into_text())
        })
        .await
    }

    fn add_node_metrics(
        &self,
        page: &mut MetricsPage,
        status: &NodeStatus,
        received: u64,
        sent: u64,
    ) {
        let labels = [
            ("node", status.node.as_str()),
            ("name", &status.name),
            ("version", &status.version),
        ];
        page.add("node_info", "The node's identity and release.", &labels, 1);
        let help = "Warnings in cellfs status.";
        page.add("warnings", help, &[], status.warnings.len());
        if let Ok(disk) = self.members.measure_disk() {
            let help = "Free space on the disk of the state directory, or of --content-dir.";
            page.add("disk_free_bytes", help, &[], disk.free_bytes);
            let help = "Size of the disk of the state directory, or of --content-dir.";
            page.add("disk_size_bytes", help, &[], disk.total_bytes);
        }
        for mirror in &status.mirrors {
            let labels = [("mirror", mirror.id.as_str()), ("volume", &mirror.volume)];
            let help = "Whether the last round failed.";
            let is_failing = mirror.state == MirrorState::Failing;
            page.add("mirror_failing", help, &labels, u8::from(is_failing));
        }

        let help = "Bytes from HTTP, git and git-lfs clients.";
        page.add("http_received_bytes_total", help, &[], received);
        let help = "Bytes to HTTP, git and git-lfs clients.";
        page.add("http_sent_bytes_total", help, &[], sent);
    }

    fn add_member_metrics(&self, page: &mut MetricsPage, status: &NodeStatus) {
        for peer in status.members() {
            let labels = [("node", peer.node.as_str()), ("name", &peer.name)];
            let mut add = |name, help, value: Option<u64>| {
                if let Some(value) = value {
                    page.add(name, help, &labels, value);
                }
            };
            let is_up = u64::from(peer.state.is_up());
            add("member_up", "Whether the member is reachable.", Some(is_up));
            let help = "Commits of this node that the member lacked at its last report.";
            add("member_lag_commits", help, peer.lag);
            let help = "Free disk space that the member last reported.";
            add("member_disk_free_bytes", help, peer.free_bytes);
            let link = peer.node.parse().ok().zip(self.members.peers());
            let traffic = link.and_then(|(node, peers)| peers.traffic_bytes(node));
            let received = traffic.map(|traffic| traffic.received);
            let sent = traffic.map(|traffic| traffic.sent);
            let help = "Bytes from the member.";
            add("member_received_bytes_total", help, received);
            let help = "Bytes to the member.";
            add("member_sent_bytes_total", help, sent);
        }
    }

    fn add_queue_metrics(&self, page: &mut MetricsPage, status: &NodeStatus) {
        for volume in &status.volumes {
            let labels = [("volume", volume.name.as_str())];
            let help = "Files with uncommitted changes.";
            page.add("volume_dirty_files", help, &labels, volume.dirty);
            let help = "Heads that peers announced and this node has not fetched.";
            page.add("volume_behind_heads", help, &labels, volume.behind);
            let help = "Concurrent heads in the view.";
            page.add("volume_heads", help, &labels, volume.heads.len());
        }

        let downloads = status.transfer.clone().unwrap_or_default();
        let messages = cellfs_replication::QUEUE_CAPACITY - self.replication.queue.capacity();
        for (queue, length) in [
            ("replicator", messages as u64),
            ("fetches", self.replication.fetches().len() as u64),
            ("downloads", downloads.files + downloads.waiting),
        ] {
            let help = "Items that wait or are in progress.";
            page.add("queue_length", help, &[("queue", queue)], length);
        }
        let help = "Bytes that the running downloads of large files still lack.";
        page.add("download_remaining_bytes", help, &[], downloads.bytes_left);
    }
}

fn add_job_metrics(page: &mut MetricsPage, jobs: &[JobReport]) {
    for job in jobs {
        let name = ("name", job.name.as_str());
        for (state, word) in JobState::NAMES {
            let help = "1 for the state that the background job is in.";
            page.add(
                "job_state",
                help,
                &[name, ("state", word)],
                u8::from(job.state == state),
            );
        }
        let help = "When the job last finished a round, or 0.";
        page.add(
            "job_last_run_timestamp_seconds",
            help,
            &[name],
            job.last_run.unwrap_or(0),
        );
        let help = "When the job last had an error or a panic, or 0.";
        page.add(
            "job_last_error_timestamp_seconds",
            help,
            &[name],
            job.last_error_time.unwrap_or(0),
        );
        page.add(
            "job_errors_total",
            "Errors that the job has outlasted.",
            &[name],
            job.errors,
        );
        page.add(
            "job_panics_total",
            "Panics after which the job was restarted.",
            &[name],
            job.panics,
        );
    }
}
