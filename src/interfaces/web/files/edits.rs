//! Making a folder, renaming and deleting: the question, and the change.
//!
//! Invariant: a form carries the tag of the entry that its question showed, and the change fails if
//! the entry has another tag by then. Nothing replaces an existing entry.

use cellfs_base::listing::EntryDescription;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_bytes;
use cellfs_files::{GuestEntry, ReceivedBody};
use cellfs_history::commands::TreeTagCommand;
use cellfs_volume::fs::by_path::{PathEdit, WriteAttributes};
use maud::html;

use crate::web::error::{PageError, PageResult};
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::name;

fn typed_name<'a>(place: &VolumePlace<'a>) -> PageResult<&'a [u8]> {
    place.request.required("name")?;
    Ok(place.request.fields.bytes("name"))
}

pub(crate) fn ask_new_folder(place: &VolumePlace<'_>) -> PageView {
    let fields = html! {
        label { span { "Name of the directory in " (name(place.name())) } input name="name" required autofocus autocomplete="off"; }
    };
    let action = place.link("new-folder");
    let button = html! { button.primary { "Create" } };
    PageView::question(
        MainTab::Files,
        "New directory",
        &fields,
        action,
        button,
        &place.link("files"),
    )
}

pub(crate) async fn make_folder(place: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let folder = place.below(typed_name(place)?)?;
    // Without content the service would create a missing volume for an empty path.
    if folder.path == place.path {
        return Err(PageError::invalid("that is not a name"));
    }
    if place.request.is_guest() {
        folder.add_as_guest(GuestEntry::Directory).await?;
    } else {
        let edit = PathEdit::MakeDirectory(WriteAttributes::default());
        folder
            .change(edit, None, &mut ReceivedBody::default())
            .await?;
    }
    Ok(ActionOutcome::done(
        folder.link("files"),
        &html! { "Created " (name(folder.name())) "." },
    ))
}

pub(crate) async fn ask_rename(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let entry = place.stat(None).await?;
    let fields = html! {
        label {
            span { "New name of " (name(place.name())) }
            input name="name" value=(String::from_utf8_lossy(&place.name())) required autofocus autocomplete="off";
        }
        p.muted { "To move it, give the whole path, such as " code { "/archive/notes.txt" } "." }
    };
    let action = place.link("rename").with("seen", entry.etag);
    let button = html! { button.primary { "Rename" } };
    let back = place.parent_or_self().link("files");
    Ok(PageView::question(
        MainTab::Files,
        "Rename",
        &fields,
        action,
        button,
        &back,
    ))
}

pub(crate) async fn rename(place: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let typed = typed_name(place)?;
    let mut above = place.path.names();
    above.truncate(if typed.starts_with(b"/") {
        0
    } else {
        above.len().saturating_sub(1)
    });
    let target = place
        .with_path(VolumePath::from_names(&above))
        .below(typed)?;
    if target.path == place.path {
        return Err(PageError::invalid("that is the current name"));
    }

    let edit = PathEdit::Transfer {
        to: target.path.clone(),
        is_copy: false,
        overwrites: false,
    };
    let seen = place.request.required("seen")?;
    place
        .change(edit, Some(seen), &mut ReceivedBody::default())
        .await?;
    let message = html! { "Renamed " (name(place.name())) " to " (name(typed)) "." };
    Ok(ActionOutcome::done(
        target.parent_or_self().link("files"),
        &message,
    ))
}

/// Returns the tag that the deletion of an entry must find. For a directory, it covers all that is below.
pub(super) async fn read_deletion_tag(
    place: &VolumePlace<'_>,
    entry: &EntryDescription,
) -> PageResult<String> {
    let mut tag = None;
    if entry.kind == "directory" && place.request.may_write() {
        let _turn = place.request.gateway.page_queue.enter().await;
        tag = place
            .request
            .run(TreeTagCommand(place.to_command()))
            .await?;
    }
    Ok(tag.unwrap_or_else(|| entry.etag.clone()))
}

pub(crate) async fn ask_delete(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let entry = place.stat(None).await?;
    let is_folder = entry.kind == "directory";
    let fields = html! {
        p {
            strong { (name(place.path.as_bytes())) }
            @if is_folder { " and everything in it" } @else { " (" (format_bytes(entry.size)) ")" }
            " will be deleted on all nodes."
        }
        p.muted { "History can bring it back for as long as the retention policy keeps old versions." }
    };
    let title = if is_folder {
        "Delete this directory?"
    } else {
        "Delete this file?"
    };
    let action = place
        .link("delete")
        .with("seen", read_deletion_tag(place, &entry).await?);
    let button = html! { button.danger { "Delete" } };
    let back = place.parent_or_self().link("files");
    Ok(PageView::question(
        MainTab::Files,
        title,
        &fields,
        action,
        button,
        &back,
    ))
}

pub(crate) async fn delete(place: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let edit = PathEdit::Delete { is_recursive: true };
    let seen = place.request.required("seen")?;
    place
        .change(edit, Some(seen), &mut ReceivedBody::default())
        .await?;
    let folder = place.parent_or_self();
    let message = html! {
        "Deleted " (name(place.name())) ". "
        @if place.request.shows_history() { a href=(folder.link("deleted")) { "See the deleted files" } }
    };
    // A token for a single path has nothing left to browse.
    let next = folder.link(if folder.path == place.path {
        "deleted"
    } else {
        "files"
    });
    Ok(ActionOutcome::done(next, &message))
}
