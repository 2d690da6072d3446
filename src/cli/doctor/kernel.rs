//! The check of `cellfs doctor` for the features that older kernels lack.
//!
//! A node works without each of them, and a stable distribution offers no newer kernel. The findings are therefore
//! green, and leave the exit code alone.

use cellfs_base::kernel::{FuseFeatures, KernelVersion, RestartMethod};

use super::Finding;

/// A feature of the kernel, with what a user notices and can do without it.
struct KernelNeed {
    is_met: bool,
    since: KernelVersion,
    /// Completes a sentence that begins with the kernel's name.
    lack: &'static str,
    workaround: String,
}

/// Returns a finding for each feature that the kernel lacks. What the node has `detected` overrules the version.
pub(super) fn check_kernel(version: KernelVersion, detected: Option<FuseFeatures>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for need in list_needs(version, detected) {
        if need.is_met {
            continue;
        }
        let upgrade = if version < need.since {
            format!("use {} or later", need.since)
        } else {
            "use a kernel that was built with this feature".to_owned()
        };
        findings.push(Finding {
            fix: Some(format!("{}, or {upgrade}", need.workaround)),
            ..Finding::green("kernel", format!("{version} {}", need.lack))
        });
    }

    if findings.is_empty() {
        let message = format!("{version} supports restarts in place and passthrough");
        findings.push(Finding::green("kernel", message));
    }
    findings
}

fn list_needs(version: KernelVersion, detected: Option<FuseFeatures>) -> [KernelNeed; 5] {
    let features = detected.unwrap_or_else(|| FuseFeatures::expected_of(version));
    let by_version = |since: KernelVersion, lack, workaround: &str| KernelNeed {
        is_met: version >= since,
        since,
        lack,
        workaround: workaround.to_owned(),
    };
    [
        KernelNeed {
            is_met: features.restart_in_place,
            since: KernelVersion::RESTART_IN_PLACE,
            lack: "cannot keep folders mounted during `cellfs node restart`",
            workaround: format!("run {}", RestartMethod::StopAndStart.quoted_steps()),
        },
        KernelNeed {
            is_met: features.passthrough,
            since: KernelVersion::PASSTHROUGH,
            lack: "has no FUSE passthrough, which gives a node of root native speed for large files",
            workaround: "accept the lower speed".to_owned(),
        },
        by_version(
            KernelVersion::MOUNT_BENEATH,
            "shows the directory below a dead folder for a moment while root replaces that folder",
            "stop the programs that write there before you mount again",
        ),
        by_version(
            KernelVersion::NO_SYM_FOLLOW,
            "cannot mount a folder with nosymfollow",
            "mount without that option",
        ),
        by_version(
            KernelVersion::REMOTE_EVENTS,
            "gives programs no inotify events for the changes of other nodes",
            "let those programs poll",
        ),
    ]
}

#[cfg(test)]
mod tests {
    use cellfs_handover::reports::HealthColor;

    use super::*;

    fn list_lacks(version: KernelVersion, detected: Option<FuseFeatures>) -> Vec<String> {
        let mut lacks = Vec::new();
        for finding in check_kernel(version, detected) {
            assert_eq!(finding.status, HealthColor::Green);
            if let Some(fix) = finding.fix {
                lacks.push(format!("{}: {fix}", finding.message));
            }
        }
        lacks
    }

    #[test]
    fn each_lack_is_named_with_the_version_that_ends_it() {
        let count = |major, minor| list_lacks(KernelVersion(major, minor), None).len();
        assert_eq!(count(5, 4), 5);
        assert_eq!(count(6, 1), 3);
        assert_eq!(count(6, 8), 2);
        assert_eq!(count(6, 9), 0);
        assert_eq!(
            list_lacks(KernelVersion(6, 8), None)[0],
            "Linux 6.8 cannot keep folders mounted during `cellfs node restart`: \
             run `cellfs node stop`, then start the node again, or use Linux 6.9 or later"
        );
    }

    #[test]
    fn what_the_node_has_detected_overrules_the_version() {
        let detected = Some(FuseFeatures {
            restart_in_place: true,
            passthrough: false,
        });
        let [old, new] = [8, 12].map(|minor| list_lacks(KernelVersion(6, minor), detected));
        assert!(old.len() == 1 && old[0].contains("passthrough"), "{old:?}");
        assert!(new.len() == 1 && new[0].contains("built with"), "{new:?}");
    }
}
