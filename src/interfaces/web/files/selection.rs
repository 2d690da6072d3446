//! Acts on several entries of one directory: downloads, moves or deletes them.
//!
//! Invariant: a move or a deletion is one commit, which fails as a whole if an entry has changed since the question.

use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_base::readable::format_count;
use cellfs_files::{ReceivedBody, WriteOperation};
use cellfs_volume::fs::by_path::{PathChange, PathEdit};
use hyper::Response;
use maud::{Html, html};

use super::edits::read_deletion_tag;
use super::{PAGE_ENTRIES, archive};
use crate::http::{ResponseBody, decode_escapes};
use crate::web::address::escape;
use crate::web::error::{PageError, PageResult};
use crate::web::layout::{self, ActionOutcome, MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::{PageIcon, icon, name};

/// Renders the form that the boxes of the entries belong to. The style sheet shows it while a box is checked.
pub(super) fn toolbar(folder: &VolumePlace<'_>, at: Option<&str>) -> Html {
    html! {
        form #selection.card.selection method="post" action=(folder.link("selection").at(at)) data-plain aria-label="Selection" {
            output #picked.needs-script {}
            button name="verb" value="download" { (icon(PageIcon::Download)) "Download" }
            @if folder.request.may_write() && at.is_none() {
                button name="verb" value="move" { "Move" }
                button name="verb" value="delete" { "Delete" }
            }
        }
    }
}

/// Returns the selected entries of the directory.
fn picked<'a>(folder: &VolumePlace<'a>) -> PageResult<Vec<VolumePlace<'a>>> {
    let mut places = Vec::new();
    for value in folder.request.fields.all("pick") {
        let bytes = str::from_utf8(value).ok().and_then(decode_escapes);
        let bytes = bytes.filter(|bytes| !bytes.contains(&b'/') && places.len() < PAGE_ENTRIES);
        let place = folder.below(&bytes.unwrap_or_default())?;
        if place.path == folder.path {
            return Err(PageError::invalid("the selection is damaged"));
        }
        places.push(place);
    }
    if places.is_empty() {
        return Err(PageError::invalid("nothing is selected"));
    }
    Ok(places)
}

fn count_entries(count: usize) -> String {
    format_count(count as u64, "entry", "entries")
}

/// Answers a button of the toolbar with the archive, or with a question.
pub(crate) async fn answer(folder: &VolumePlace<'_>) -> PageResult<Response<ResponseBody>> {
    let request = folder.request;
    let places = picked(folder)?;
    let verb = request.fields.bytes("verb");
    if verb == b"download" {
        let names = places.iter().map(VolumePlace::name).collect();
        return archive::send(folder, request.fields.text("at"), Some(names)).await;
    }

    let mut items = Vec::new();
    for place in &places {
        let entry = place.stat(None).await?;
        let tag = if verb == b"move" {
            entry.etag.clone()
        } else {
            read_deletion_tag(place, &entry).await?
        };
        items.push(html! {
            li {
                (name(place.name()))
                @if entry.kind == "directory" { " and everything in it" }
                input type="hidden" name="pick" value=(escape(&place.name()).to_string());
                input type="hidden" name="seen" value=(tag);
            }
        });
    }
    let list = html! { ul.chosen tabindex="0" { @for item in items { (item) } } };
    let count = count_entries(places.len());
    let back = folder.link("files");
    let view = if verb == b"move" {
        let fields = html! {
            (list)
            label {
                span { "Directory to move them to, such as " code { "archive" } " here, or " code { "/photos/2026" } }
                input name="to" required autofocus autocomplete="off";
            }
        };
        let button = html! { button.primary { "Move" } };
        PageView::question(
            MainTab::Files,
            &format!("Move {count}"),
            &fields,
            folder.link("move-selected"),
            button,
            &back,
        )
    } else {
        let fields = html! {
            (list)
            p.muted { "They will be deleted on all nodes. History can bring them back for as long as the retention policy keeps old versions." }
        };
        let button = html! { button.danger { "Delete" } };
        PageView::question(
            MainTab::Files,
            &format!("Delete {count}?"),
            &fields,
            folder.link("delete-selected"),
            button,
            &back,
        )
    };
    Ok(layout::full_page(request, &view, None))
}

/// Changes all selected entries, and returns their number.
async fn change_all(
    folder: &VolumePlace<'_>,
    edit: impl Fn(&VolumePlace<'_>) -> PageResult<PathEdit>,
) -> PageResult<usize> {
    let places = picked(folder)?;
    let tags = Vec::from_iter(folder.request.fields.all("seen"));
    if tags.len() != places.len() {
        return Err(PageError::invalid("the selection is damaged"));
    }
    let mut changes = Vec::new();
    for (place, tag) in places.iter().zip(tags) {
        changes.push(PathChange {
            path: place.path.clone(),
            edit: edit(place)?,
            conditions: RequestConditions {
                if_match: Some(vec![String::from_utf8_lossy(tag).into_owned()]),
                ..RequestConditions::default()
            },
        });
    }
    let files = &folder.request.gateway.files;
    let operation = WriteOperation::Paths(changes);
    files
        .write(&mut folder.call(), operation, &mut ReceivedBody::default())
        .await?
        .require_level()?;
    Ok(places.len())
}

pub(crate) async fn delete(folder: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let count = change_all(folder, |_| Ok(PathEdit::Delete { is_recursive: true })).await?;
    let message = html! { "Deleted " (count_entries(count)) "." };
    Ok(ActionOutcome::done(folder.link("files"), &message))
}

pub(crate) async fn move_all(folder: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let typed = folder.request.required("to")?;
    let target = if typed.starts_with('/') {
        folder
            .with_path(VolumePath::default())
            .below(typed.as_bytes())?
    } else {
        folder.below(typed.as_bytes())?
    };
    if target.path == folder.path {
        return Err(PageError::invalid(
            "the entries are in that directory already",
        ));
    }
    let edit = |place: &VolumePlace<'_>| {
        Ok(PathEdit::Transfer {
            to: target.below(&place.name())?.path,
            is_copy: false,
            overwrites: false,
        })
    };
    let count = change_all(folder, edit).await?;
    let message = html! {
        "Moved " (count_entries(count)) " to " a href=(target.link("files")) { "/" (name(target.path.as_bytes())) } "."
    };
    Ok(ActionOutcome::done(folder.link("files"), &message))
}
