//! Brings back an earlier state of a file or a directory.
//!
//! Invariants: nothing that exists is replaced or removed before a question has shown it. `cellfs restore`
//! follows files across paths and writes as the node, so a token instead reads one old file and
//! writes it, as it could through the API.

use std::io;

use bytes::Bytes;
use cellfs_base::listing::ListingQuery;
use cellfs_base::readable::format_count;
use cellfs_base::tasks;
use cellfs_files::{PathContents, StoredContent, UploadSource};
use cellfs_history::commands::{PreviewRestoreCommand, RestoreCommand, RestoreDeletedCommand};
use cellfs_history::reports::RestorePreview;
use cellfs_volume::fs::by_path::{PathEdit, WriteAttributes};
use futures::future::BoxFuture;
use maud::html;

use super::{find_other_place, name_other_path, render_in_full};
use crate::web::address::PageAddress;
use crate::web::error::{PageError, PageResult};
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::{badge, name, revision};

const READ_BYTES: usize = 512 << 10;
const SKIPPED_LINES_MAX: usize = 20;

fn refuse_folder() -> PageError {
    PageError::forbidden("a token restores single files only")
        .hint("open a file in the past, and restore that")
}

fn link_question(place: &VolumePlace<'_>, at: &str) -> PageAddress {
    let fields = &place.request.fields;
    let address = place.link("restore").at(Some(at));
    address
        .with("from", fields.bytes("from"))
        .with("deleted", fields.bytes("deleted"))
}

fn make_command(place: &VolumePlace<'_>, at: &str) -> RestoreCommand {
    let former = find_other_place(place, "from").path;
    RestoreCommand {
        former_path: (former != place.path).then_some(former),
        seen: place.request.fields.text("removals"),
        ..RestoreCommand::new(place.to_command(), at.to_owned())
    }
}

pub(crate) async fn ask(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let request = place.request;
    let at = request.required("at")?;
    let former = find_other_place(place, "from");
    // A deleted directory may have had another path in the revision.
    let is_folder =
        request.fields.has("deleted") || former.stat(Some(&at)).await?.kind == "directory";
    if is_folder && !request.is_owner() {
        return Err(refuse_folder());
    }

    let present = place.find(None).await?;
    let mut preview = RestorePreview {
        at: at.clone(),
        ..RestorePreview::default()
    };
    if is_folder && present.is_some() {
        preview = request
            .run(PreviewRestoreCommand(make_command(place, &at)))
            .await?;
    }
    let shown = if place.path.is_root() {
        place.name()
    } else {
        place.path.as_bytes().to_vec()
    };
    let removals = preview.removed_paths.iter();
    let removals =
        removals.map(|path| html! { (badge("red", "Remove")) span { (name(path.as_bytes())) } });
    let fields = html! {
        p { strong { (name(shown)) } " will be as it was at " (revision(&at)) ", on all nodes." }
        @if preview.removed > 0 {
            div #removals {
                p { "The restore removes " strong { (format_count(preview.removed, "entry", "entries")) } " that the directory did not have then:" }
                (render_in_full(removals, preview.removed))
            }
        }
        @if present.is_some() {
            p {
                @if is_folder { "Later changes in the directory are undone. " }
                @else { "This replaces what is at that path now. " }
                "The current state stays in the history."
            }
        }
    };

    let action = link_question(place, &preview.at)
        .with("seen", present.map(|found| found.etag).unwrap_or_default())
        .with("removals", &preview.seen);
    let title = if is_folder {
        "Restore this directory?"
    } else {
        "Restore this file?"
    };
    let button = html! { button.primary { "Restore" } };
    let back = former.link("files").at(Some(&at));
    Ok(PageView::question(
        MainTab::History,
        title,
        &fields,
        action,
        button,
        &back.with("now", name_other_path(&former, &place.path)),
    ))
}

pub(crate) async fn apply(place: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let request = place.request;
    let at = request.required("at")?;
    let seen = request.fields.text("seen");
    if place.find(None).await?.map(|found| found.etag) != seen {
        return Ok(ActionOutcome {
            next: link_question(place, &at),
            notice: None,
        });
    }

    let next = place.link("files");
    let restored = html! { "Restored " (name(place.name())) "." };
    if !request.is_owner() {
        copy_from_past(&find_other_place(place, "from"), place, &at, seen).await?;
        return Ok(ActionOutcome::done(next, &restored));
    }

    let commands = &request.gateway.commands;
    let outcome = if request.fields.has("deleted") && seen.is_none() {
        commands
            .call(RestoreDeletedCommand(place.to_command()))
            .await
    } else {
        commands.call(make_command(place, &at)).await
    };
    let report = match outcome {
        Err(failure) if failure.what == RestoreCommand::OUTDATED => {
            let message = html! { "The files have changed meanwhile, so nothing was restored yet. Look at the list again." };
            return Ok(ActionOutcome::with_notice(
                link_question(place, &at),
                "yellow",
                &message,
            ));
        }
        outcome => outcome?,
    };

    let skipped = report.skipped.len() as u64 + report.more_skipped;
    if skipped > 0 {
        let lines = report.skipped.iter().take(SKIPPED_LINES_MAX);
        let lines = lines.map(
            |file| html! { span { (name(file.path.as_bytes())) ": " (file.reason.describe()) } },
        );
        let message = html! {
            p { (format_count(skipped, "file", "files")) " could not be restored. Everything else was." }
            (render_in_full(lines, skipped))
        };
        return Ok(ActionOutcome::with_notice(next, "yellow", &message));
    }
    if report.made + report.changed + report.removed == 0 {
        let message = html! { "Nothing differed from that state, so nothing was changed." };
        return Ok(ActionOutcome::with_notice(next, "blue", &message));
    }
    Ok(ActionOutcome::done(next, &restored))
}

/// An old version as the content of a write.
struct PastContent {
    content: StoredContent,
    offset: u64,
}

impl UploadSource for PastContent {
    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            let offset = self.offset;
            match std::mem::take(&mut self.content) {
                StoredContent::Buffered(bytes) => Ok(Some(bytes).filter(|bytes| !bytes.is_empty())),
                StoredContent::Streamed(reader) if offset >= reader.len() => Ok(None),
                StoredContent::Streamed(mut reader) => {
                    let read =
                        tasks::spawn_blocking(move || (reader.read(offset, READ_BYTES), reader));
                    let (bytes, reader) = read.await?;
                    let bytes = bytes?;
                    self.content = StoredContent::Streamed(reader);
                    self.offset = offset + bytes.len() as u64;
                    Ok(Some(bytes))
                }
            }
        })
    }
}

async fn copy_from_past(
    former: &VolumePlace<'_>,
    place: &VolumePlace<'_>,
    at: &str,
    seen: Option<String>,
) -> PageResult<()> {
    let PathContents::File {
        description,
        content,
        ..
    } = former.read(Some(at), ListingQuery::default()).await?
    else {
        return Err(refuse_folder());
    };
    let files = &place.request.gateway.files;
    let status = files
        .stat(&mut former.call(), former.path.clone(), Some(at.to_owned()))
        .await?;
    let edit = match &content {
        StoredContent::Buffered(target) if description.kind == "link" => {
            PathEdit::MakeLink(target.to_vec())
        }
        _ => PathEdit::Write(WriteAttributes {
            mode: Some(status.mode & 0o777),
            ..WriteAttributes::default()
        }),
    };
    place
        .change(edit, seen, &mut PastContent { content, offset: 0 })
        .await
}
