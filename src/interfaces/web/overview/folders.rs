//! The folders of this node, with their volumes and sizes.

use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use cellfs_base::id::VolumeName;
use cellfs_base::readable::format_bytes;
use cellfs_base::tasks;
use cellfs_health::reports::NodeStatus;
use maud::{Html, html};

use crate::web::address::PageAddress;
use crate::web::error::PageResult;
use crate::web::request::PageRequest;
use crate::web::widgets::{badge, name};

/// The first count of a large volume goes on without the page. Later counts cost only what has changed.
const COUNT_PATIENCE: Duration = Duration::from_secs(1);

/// Unlike `cellfs volume quota`, this commits nothing, so an open page does not split a program's writes.
async fn describe_size(request: &PageRequest, id: &VolumeName) -> String {
    let Some(volume) = request.gateway.events.volumes.get(id) else {
        return "Unknown".to_owned();
    };
    if request.gateway.events.volumes.is_awaited(id) {
        return "Not received yet".to_owned();
    }
    let quota = volume.limits.current().quota;
    let count = tasks::spawn_blocking(move || volume.limits.count_usage());
    match (tokio::time::timeout(COUNT_PATIENCE, count).await, quota) {
        (Ok(Ok(Ok(used))), None) => format_bytes(used),
        (Ok(Ok(Ok(used))), Some(quota)) => {
            format!("{} of {}", format_bytes(used), format_bytes(quota))
        }
        (Ok(_), _) => "Unknown".to_owned(),
        (Err(_), _) => "Counting".to_owned(),
    }
}

pub(super) async fn describe(request: &PageRequest, status: &NodeStatus) -> PageResult<Html> {
    let mut rows = Vec::new();
    for volume in request.volumes()? {
        let size = describe_size(request, &volume).await;
        let mounts = Vec::from_iter(
            status
                .mounts
                .iter()
                .filter(|mount| mount.volume == volume.as_str()),
        );
        rows.push(html! {
            tr {
                th scope="row" {
                    a href=(PageAddress::new("files").with("volume", volume.as_str())) { (request.volume_name(&volume)) }
                }
                td data-label="Folder" { div {
                    @for mount in &mounts {
                        div { (name(mount.dir.as_os_str().as_bytes())) @if mount.read_only { " " (badge("gray", "Read-only")) } }
                    }
                    @if mounts.is_empty() { span.muted { "Not mounted here" } }
                } }
                td data-label="Size" { (size) }
}
        });
    }
    Ok(html! {
        table.records {
            thead { tr { th { "Volume" } th { "Folder on this machine" } th { "Size of the files" } } }
            tbody { @for row in rows { (row) } }
        }
    })
}
