//! Collects the page of `GET /metrics`. Nothing is sampled in the background.

use super::{NodeInner, replicate};
use crate::base::metrics::MetricsPage;
use crate::control::failure::CommandResult;
use crate::control::wire::NodeStatus;
use crate::interfaces::http;

impl NodeInner {
    /// Returns all metrics in Prometheus' text format.
    pub(super) async fn metrics(&self) -> CommandResult<String> {
        let health = self.health().await?.status;
        self.blocking(move |node| {
            let (mut page, status) = (MetricsPage::default(), node.current_status());
            page.add("health", "0 is green, 1 yellow, 2 red.", &[], health as u8);
            node.add_node_metrics(&mut page, &status);
            node.add_member_metrics(&mut page, &status);
            node.add_queue_metrics(&mut page, &status);
            page.add_operations();
            Ok(page.into_text())
        })
        .await
    }

    fn add_node_metrics(&self, page: &mut MetricsPage, status: &NodeStatus) {
        let labels = [
            ("node", status.node.as_str()),
            ("name", &status.name),
            ("version", &status.version),
        ];
        page.add("node_info", "The node's identity and release.", &labels, 1);
        let help = "Warnings in cellfs status.";
        page.add("warnings", help, &[], status.warnings.len());
        if let Ok((free, total)) = self.measure_disk() {
            let help = "Free space on the disk of the state directory.";
            page.add("disk_free_bytes", help, &[], free);
            let help = "Size of the disk of the state directory.";
            page.add("disk_size_bytes", help, &[], total);
        }
        for mirror in &status.mirrors {
            let labels = [("mirror", mirror.id.as_str()), ("volume", &mirror.volume)];
            let (help, is_failing) = ("Whether the last round failed.", mirror.state == "failing");
            page.add("mirror_failing", help, &labels, u8::from(is_failing));
        }
        let (received, sent) = http::traffic_bytes();
        let help = "Bytes from HTTP, git and git-lfs clients.";
        page.add("http_received_bytes_total", help, &[], received);
        let help = "Bytes to HTTP, git and git-lfs clients.";
        page.add("http_sent_bytes_total", help, &[], sent);
    }

    fn add_member_metrics(&self, page: &mut MetricsPage, status: &NodeStatus) {
        for peer in &status.peers {
            if matches!(peer.state.as_str(), "left" | "forgotten") {
                continue;
            }
            let labels = [("node", peer.node.as_str()), ("name", &peer.name)];
            let mut add = |name, help, value: Option<u64>| {
                if let Some(value) = value {
                    page.add(name, help, &labels, value);
                }
            };
            let is_up = u64::from(peer.state != "unreachable");
            add("member_up", "Whether the member is reachable.", Some(is_up));
            let help = "Commits of this node that the member lacked at its last report.";
            add("member_lag_commits", help, peer.lag);
            let help = "Free disk space that the member last reported.";
            add("member_disk_free_bytes", help, peer.free_bytes);
            let link = peer.node.parse().ok().zip(self.peers());
            let traffic = link.and_then(|(node, peers)| peers.traffic_bytes(node));
            let (received, sent) = traffic.unzip();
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
        let messages = replicate::QUEUE_CAPACITY - self.replicator.capacity();
        for (queue, length) in [
            ("replicator", messages as u64),
            ("fetches", self.fetches().len() as u64),
            ("downloads", downloads.files + downloads.waiting),
        ] {
            let help = "Items that wait or are in progress.";
            page.add("queue_length", help, &[("queue", queue)], length);
        }
        let help = "Bytes that the running downloads of large files still lack.";
        page.add("download_remaining_bytes", help, &[], downloads.bytes_left);
    }
}
