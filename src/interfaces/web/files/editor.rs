//! Editing a text in the browser: the form, and saving it.
//!
//! Invariants: the form carries the text that it showed, and its tag. A save never replaces a version that the person
//! has not seen: the two merge or conflict, like the edits of two nodes.

mod line_ends;

use cellfs_base::listing::{EntryDescription, ListingQuery};
use cellfs_base::precondition::RequestConditions;
use cellfs_base::readable::format_bytes;
use cellfs_files::{PathContents, ReceivedBody, StoredContent};
use cellfs_volume::fs::by_path::{PathEdit, WriteAttributes};
use data_encoding::BASE64URL_NOPAD;
use maud::html;

use super::preview::SHOWN_BYTES_MAX;
use crate::web::address::PageAddress;
use crate::web::error::{PageError, PageResult};
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::{breadcrumbs, name, visible_text};

/// A browser sends up to six bytes for each byte of the text, and the original comes on top.
pub(crate) const FORM_BYTES_MAX: usize = 8 * SHOWN_BYTES_MAX;

/// Returns the text of a file, if a form can hold all of it without a change.
pub(super) fn editable_text<'a>(
    file: &EntryDescription,
    content: &'a StoredContent,
) -> Option<&'a str> {
    let StoredContent::Buffered(bytes) = content else {
        return None;
    };
    if file.kind != "file" || bytes.len() > SHOWN_BYTES_MAX || bytes.contains(&0) {
        return None;
    }
    std::str::from_utf8(bytes).ok()
}

fn not_editable() -> PageError {
    let limit = format_bytes(SHOWN_BYTES_MAX as u64);
    PageError::invalid(format!("the page edits only UTF-8 texts of up to {limit}"))
}

pub(crate) async fn ask(place: &VolumePlace<'_>) -> PageResult<PageView> {
    if !place.request.may_write() {
        return Err(PageError::forbidden("you may only read this file"));
    }
    let PathContents::File {
        description,
        content,
        ..
    } = place.read(None, ListingQuery::default()).await?
    else {
        return Err(not_editable());
    };
    let text = editable_text(&description, &content).ok_or_else(not_editable)?;

    let action = place.link("edit").with("seen", &description.etag);
    let label = format!("Text of {}", visible_text(&place.name()));
    let body = html! {
        form.stacked method="post" action=(action) {
            header.title {
                div { (breadcrumbs(place, "files", None)) h1 { (name(place.name())) } }
                div.actions { button.primary { "Save" } a.button href=(place.link("files")) { "Cancel" } }
            }
            input type="hidden" name="original" value=(BASE64URL_NOPAD.encode(text.as_bytes()));
            // A browser must not restore an older input into the form of a newer version.
            textarea #editor name="text" aria-label=(label) autofocus autocomplete="off" spellcheck="false" {
                // A parser drops the line break that directly follows the tag.
                "\n" (line_ends::strip_mark(text))
            }
        }
    };
    Ok(PageView::new(MainTab::Files, place.name(), body))
}

pub(crate) async fn save(place: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let fields = &place.request.fields;
    let seen = place.request.required("seen")?;
    let damaged = || PageError::invalid("the form has arrived damaged, so nothing was saved");
    // A missing field must not count as an empty text.
    let typed = fields.all("text").last().ok_or_else(damaged)?;
    let typed = std::str::from_utf8(typed).map_err(|_| damaged())?;
    let original = BASE64URL_NOPAD.decode(fields.bytes("original"));
    let original = original.map_err(|_| damaged())?;
    let original = String::from_utf8(original).map_err(|_| damaged())?;
    if original.len() > SHOWN_BYTES_MAX {
        return Err(damaged());
    }

    let text = line_ends::restore(&original, typed);
    if text.len() > SHOWN_BYTES_MAX {
        return Err(not_editable().hint("nothing was saved. Shorten the text, or upload it"));
    }
    let next = place.link("files");
    if text == original {
        let message = html! { "You have changed nothing, so nothing was saved." };
        return Ok(ActionOutcome::with_notice(next, "gray", &message));
    }

    // A new file would lack the mode of the old one, and could show a private text to other users.
    let present = place.find(None).await?.ok_or_else(|| {
        PageError::invalid("the file has been moved or deleted, so nothing was saved")
            .hint("copy your text, and edit the file in its new place, or restore it")
    })?;
    let edit = PathEdit::Revise(WriteAttributes::default(), seen.clone());
    let mut content = ReceivedBody::Buffered(text.into_bytes());
    place
        .write(edit, RequestConditions::default(), &mut content)
        .await?;

    let saved = html! { "Saved " (name(place.name())) "." };
    if present.etag == seen {
        return Ok(ActionOutcome::done(next, &saved));
    }
    let message = html! {
        (saved) " The file was also changed elsewhere. Both changes are kept: merged if they fit together, and otherwise as a "
        @if place.request.shows_history() { a href=(PageAddress::new("conflicts")) { "conflict" } } @else { "conflict" }
        "."
    };
    Ok(ActionOutcome::with_notice(next, "yellow", &message))
}
