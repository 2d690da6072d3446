//! The list of deleted files, each with a button that brings it back.

use std::str::FromStr;

use cellfs_base::readable::format_bytes;
use cellfs_history::commands::DeletedFilesCommand;
use cellfs_history::reports::RestorableFile;
use maud::{Html, html};

use super::{heading, name_other_path};
use crate::web::address::PageAddress;
use crate::web::error::PageResult;
use crate::web::layout::{MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::{PageIcon, badge, empty_state, name, time, visible_text};

const FIRST_ROWS: u32 = 100;
const ROWS_MAX: u32 = 1_600;

pub(crate) async fn show(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let request = place.request;
    let limit = request.parsed("rows", "rows", u32::from_str)?;
    let limit = limit.unwrap_or(FIRST_ROWS).clamp(1, ROWS_MAX);
    let deleted = request.run(DeletedFilesCommand {
        volume: Some(place.volume.clone()),
        below: place.path.clone(),
        since: None,
        limit,
    });
    let deleted = deleted.await?;
    let mut rows = Vec::new();
    for file in &deleted.files {
        let former = place.with_path(file.path.clone());
        // A token restores single files only.
        if (request.is_owner() || !file.directory) && former.is_visible(Some(&file.revision)).await
        {
            rows.push(row(&former, file));
        }
    }

    let folder = deleted
        .directory
        .as_ref()
        .filter(|_| request.is_owner() && request.may_write());
    let body = html! {
        (heading(place, "deleted")?)
        section #deleted.card.flush data-live aria-label="Deleted files" {
            @if let Some(folder) = folder {
                header {
                    p { "The directory " strong { (name(folder.path.as_bytes())) } " was deleted." }
                    a.button.small href=(link_directory(&place.with_path(folder.path.clone()), &folder.revision)) { "Restore the whole directory" }
                }
            }
            @if rows.is_empty() {
                (empty_state(PageIcon::Trash, "There are no deleted files here."))
            } @else {
                table.records {
                    thead { tr { th { "File" } th { "Deleted" } th { "By" } th { "Size" } th { span.unseen { "Actions" } } } }
                    tbody { @for row in &rows { (row) } }
                }
            }
            @if deleted.more {
                footer {
                    span.muted { "More files were deleted earlier. The history of a directory lists only its own." }
                    @if limit < ROWS_MAX { a.button.small href=(place.link("deleted").with("rows", (4 * limit).to_string())) { "Show more" } }
                }
            }
        }
    };
    Ok(PageView::new(MainTab::History, "Deleted files", body))
}

/// Returns the address of the question that brings a deleted directory back as `cellfs restore` does without a revision.
fn link_directory(place: &VolumePlace<'_>, revision: &str) -> PageAddress {
    place
        .link("restore")
        .at(Some(revision))
        .with("deleted", "1")
}

fn row(place: &VolumePlace<'_>, file: &RestorableFile) -> Html {
    let at = Some(file.revision.as_str());
    let is_gone = file.obstacle().is_some();
    let shown = html! { (name(file.path.as_bytes())) @if file.directory { "/" } };
    let former = place.with_path(file.former_path.as_ref().unwrap_or(&file.path).clone());
    let restore = if file.directory {
        link_directory(place, &file.revision)
    } else {
        place
            .link("restore")
            .at(at)
            .with("from", name_other_path(place, &former.path))
    };
    html! {
        tr {
            th scope="row" { @if is_gone { (shown) } @else { a href=(former.link("files").at(at).with("now", name_other_path(&former, &file.path))) { (shown) } } }
            td data-label="Deleted" { (time(file.time)) }
            td data-label="By" { @if !file.name.is_empty() { (name(&file.name)) } }
            td data-label="Size" { @if let Some(size) = file.size { (format_bytes(size)) } }
            td.end {
                @if is_gone {
                    (badge("gray", if file.purged { "Purged" } else if file.expired { "Expired" } else { "On no connected node" }))
                } @else if place.request.may_write() {
                    form method="post" action=(restore) {
                        button.small aria-label={ "Restore " (visible_text(file.path.as_bytes())) } { "Restore" }
                    }
                }
            }
        }
    }
}
