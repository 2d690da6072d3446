//! Compares how open two starts of a node are. All functions are pure.

use std::net::{Ipv4Addr, SocketAddr};

use cellfs_base::config::NodeOptions;
use cellfs_base::readable::format_bytes;
use serde::{Deserialize, Serialize};

/// The settings that decide who can reach a node, and what the node allows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::cli) struct NodeExposure {
    listen: SocketAddr,
    ssh_listen: Option<SocketAddr>,
    /// Whether the folder is read-only. `None` if no start has mounted one.
    is_read_only: Option<bool>,
    upload_rate: Option<u64>,
    download_rate: Option<u64>,
    /// What else is open, each as the end of a sentence that begins with "The node".
    openings: Vec<String>,
}

/// Returns whether `now` takes connections that `earlier` did not, apart from those of this machine.
fn is_wider(now: SocketAddr, earlier: Option<SocketAddr>) -> bool {
    !now.ip().is_loopback()
        && earlier.is_none_or(|earlier| !earlier.ip().is_unspecified() && earlier.ip() != now.ip())
}

impl NodeExposure {
    /// Describes a start. One that mounts no folder keeps what `last` says about the folder.
    pub(in crate::cli) fn of(options: &NodeOptions, last: Option<&Self>) -> Self {
        let openings = [
            (options.plain_http, "serves HTTP without TLS"),
            (
                options.before_accept.is_none(),
                "checks no write with --before-accept",
            ),
            (
                options.proxy.is_local(Ipv4Addr::LOCALHOST.into()),
                "trusts clients on loopback",
            ),
            (
                options.reach.is_discoverable,
                "announces the cell on the local network",
            ),
            (options.reach.maps_port, "asks the router to open its port"),
            (options.reach.forwards, "forwards packets for other members"),
            (options.reach.uses_mdns, "uses multicast DNS"),
        ];
        let is_read_only = options
            .dir
            .as_ref()
            .map(|_| options.read_only || options.mount.read_only);
        Self {
            listen: options.listen,
            ssh_listen: options.ssh.listen,
            is_read_only: is_read_only.or_else(|| last.and_then(|last| last.is_read_only)),
            upload_rate: options.rate_limits.upload,
            download_rate: options.rate_limits.download,
            openings: openings
                .into_iter()
                .filter(|(is_open, _)| *is_open)
                .map(|(_, text)| text.to_owned())
                .collect(),
        }
    }

    /// Says in which ways this start is more open than the last one, if in any.
    pub(in crate::cli) fn compare_with(&self, last: &Self) -> Option<String> {
        let mut changes = Vec::new();
        if is_wider(self.listen, Some(last.listen)) {
            changes.push(format!(
                "listens on {} instead of {}",
                self.listen, last.listen
            ));
        }
        if let Some(address) = self
            .ssh_listen
            .filter(|address| is_wider(*address, last.ssh_listen))
        {
            changes.push(format!("serves SSH on {address}"));
        }
        if last.is_read_only == Some(true) && self.is_read_only == Some(false) {
            changes.push("has a writable folder".to_owned());
        }
        for (direction, now, earlier) in [
            ("uploads", self.upload_rate, last.upload_rate),
            ("downloads", self.download_rate, last.download_rate),
        ] {
            if let Some(earlier) = earlier.filter(|earlier| now.is_none_or(|now| now > *earlier)) {
                changes.push(format!(
                    "no longer limits {direction} to {}/s",
                    format_bytes(earlier)
                ));
            }
        }
        changes.extend(
            self.openings
                .iter()
                .filter(|text| !last.openings.contains(text))
                .cloned(),
        );

        (!changes.is_empty()).then(|| {
            format!(
                "Warning: this start is more open than the last one. The node {}. A flag holds for one start; to keep a setting: cellfs config set KEY=VALUE",
                changes.join(", and ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::config::ConfigLayer;

    use super::*;

    fn describe(settings: &str) -> NodeExposure {
        let layer: ConfigLayer = toml::from_str(settings).unwrap();
        NodeExposure::of(&layer.options(Some("/mnt".into())).unwrap(), None)
    }

    #[test]
    fn only_a_change_towards_open_is_reported() {
        for (closed, open, words) in [
            (
                "listen = '127.0.0.1:1'",
                "",
                "listens on 0.0.0.0:3838 instead of 127.0.0.1:1",
            ),
            ("listen = '10.8.0.1'", "", "instead of 10.8.0.1:3838"),
            ("read-only = true", "", "writable"),
            ("options = 'ro'", "", "writable"),
            (
                "upload-rate = '100K'",
                "upload-rate = '1M'",
                "limits uploads",
            ),
            ("download-rate = '1M'", "", "limits downloads"),
            ("before-accept = 'true'", "", "--before-accept"),
            ("", "plain-http = true", "without TLS"),
            ("ssh-listen = '127.0.0.1:22'", "ssh-listen = ':22'", "SSH"),
        ] {
            let [closed, open] = [closed, open].map(describe);
            assert!(
                open.compare_with(&closed)
                    .is_some_and(|text| text.contains(words)),
                "{words}"
            );
            assert_eq!(closed.compare_with(&open), None);
            assert_eq!(open.compare_with(&open), None);
        }
        assert_eq!(describe("listen = ':1'").compare_with(&describe("")), None);
    }
}
