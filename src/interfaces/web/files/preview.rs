//! Decides how content appears in a page: as text, as a picture, in a player, or not at all.
//!
//! Invariant: content becomes escaped text, or the source of an `img`, `audio` or `video` element, in
//! which a browser runs no script, even of an SVG. A PDF goes to the browser's own viewer, which never learns an address
//! of the page.

use std::time::Duration;

use cellfs_base::listing::{EntryDescription, ListingQuery, PageEntry};
use cellfs_base::readable::format_bytes;
use cellfs_base::tasks;
use cellfs_base::text_file;
use cellfs_files::{PathContents, StoredContent};
use maud::{Html, html};

use crate::api::{is_utf8_text, media_type_of};
use crate::web::address::PageAddress;
use crate::web::decoder::ContentDecoder;
use crate::web::error::{PageError, PageResult};
use crate::web::request::VolumePlace;
use crate::web::text_diff::TextComparison;
use crate::web::widgets::{name, visible_text};

/// The most bytes of a text that a page shows.
pub(super) const SHOWN_BYTES_MAX: usize = 256 << 10;
/// A larger picture or PDF is not shown, because the node may have to fetch it first.
pub(super) const PICTURE_BYTES_MAX: u64 = 64 << 20;

/// How long a page waits for the start of a large file that is on another node.
const FETCH_PATIENCE: Duration = Duration::from_secs(2);

/// The types that browsers show as pictures.
const PICTURE_TYPES: [&str; 8] = [
    "image/avif",
    "image/bmp",
    "image/gif",
    "image/jpeg",
    "image/png",
    "image/svg+xml",
    "image/webp",
    "image/x-icon",
];

pub(super) fn picture_type(place: &VolumePlace<'_>) -> Option<&'static str> {
    Some(media_type_of(&place.path)).filter(|media_type| PICTURE_TYPES.contains(media_type))
}

/// Returns whether the grid shows an entry as a picture.
pub(super) fn is_picture(entry: &PageEntry) -> bool {
    entry.description.kind == "file"
        && entry.description.size <= PICTURE_BYTES_MAX
        && PICTURE_TYPES.contains(&media_type_of(&entry.name))
}

/// Returns the type of a sound or a video in a container that browsers play.
pub(super) fn playable_type(place: &VolumePlace<'_>) -> Option<&'static str> {
    let name = place.name().to_ascii_lowercase();
    let dot = name.iter().rposition(|byte| *byte == b'.')?;
    Some(match &name[dot + 1..] {
        b"aac" => "audio/aac",
        b"flac" => "audio/flac",
        b"m4a" | b"m4b" => "audio/mp4",
        b"mp3" => "audio/mpeg",
        b"oga" | b"ogg" | b"opus" => "audio/ogg",
        b"wav" => "audio/wav",
        b"m4v" | b"mov" | b"mp4" => "video/mp4",
        b"mkv" | b"webm" => "video/webm",
        b"ogv" => "video/ogg",
        _ => return None,
    })
}

fn player(source: &PageAddress, media_type: &str) -> Html {
    html! {
        @if media_type.starts_with("audio/") {
            audio.preview controls preload="metadata" src=(source) {}
        } @else {
            video.preview controls playsinline preload="metadata" src=(source) {}
        }
        p.remark.unplayable hidden { "This browser cannot play the file. Download it instead." }
    }
}

/// Returns the place in which the script shows a PDF, if the file is one.
///
/// The script hands the viewer a copy of the bytes. A PDF can read its own address and send forms, and the address of
/// the content has the session's key or the link's secret.
pub(super) fn pdf_viewer(
    place: &VolumePlace<'_>,
    at: Option<&str>,
    file: &EntryDescription,
) -> Option<Html> {
    let is_pdf = file.kind == "file" && media_type_of(&place.path) == "application/pdf";
    if !is_pdf || !(1..=PICTURE_BYTES_MAX).contains(&file.size) {
        return None;
    }
    let source = place.link("content").at(at).with("tag", &file.etag);
    let title = format!("Preview of {}", visible_text(&place.name()));
    Some(html! {
        p.remark data-pdf=(source) data-title=(title) { "This browser shows no PDF inside a page. Download the file instead." }
    })
}

/// The content of one version of a file.
pub(crate) enum ShownContent {
    Text(String),
    Other(Html),
}

impl ShownContent {
    pub(super) async fn new(
        place: &VolumePlace<'_>,
        at: Option<&str>,
        description: &EntryDescription,
        content: StoredContent,
    ) -> Self {
        let size = description.size;
        let is_link = description.kind == "link";
        // The tag changes the address with the content, so that an update loads the new content.
        let source = place.link("content").at(at).with("tag", &description.etag);
        if let Some(media_type) = playable_type(place).filter(|_| !is_link) {
            return Self::Other(player(&source, media_type));
        }
        Self::Other(match content {
            StoredContent::Buffered(target) if is_link => {
                html! { p.remark { "A symbolic link to " (name(&target)) } }
            }
            _ if picture_type(place).is_some() && size <= PICTURE_BYTES_MAX => {
                html! { img.preview src=(source) alt={ "Preview of " (visible_text(&place.name())) }; }
            }
            StoredContent::Buffered(bytes) if is_utf8_text(&bytes, size) => {
                return Self::Text(String::from_utf8_lossy(&bytes).into_owned());
            }
            StoredContent::Buffered(bytes) if text_file::has_utf16_mark(&bytes) => {
                return Self::Text(text_file::decode(&bytes));
            }
            StoredContent::Streamed(mut reader) => {
                let len =
                    usize::try_from(size).map_or(SHOWN_BYTES_MAX, |size| size.min(SHOWN_BYTES_MAX));
                let read = tasks::spawn_blocking(move || reader.read(0, len));
                match tokio::time::timeout(FETCH_PATIENCE, read).await {
                    Ok(Ok(Ok(start))) if is_utf8_text(&start, size) => text_markup(
                        &String::from_utf8_lossy(&start),
                        (start.len() as u64) < size,
                    ),
                    _ => no_preview(size),
                }
            }
            StoredContent::Buffered(_) => no_preview(size),
        })
    }

    /// Reads a version. A version that cannot be read becomes a remark that says why.
    pub(crate) async fn load(place: &VolumePlace<'_>, at: Option<&str>) -> Self {
        match place.read(at, ListingQuery::default()).await {
            Ok(PathContents::File {
                description,
                content,
                ..
            }) => Self::new(place, at, &description, content).await,
            Ok(PathContents::Directory(_)) => Self::Other(html! { p.remark { "A directory" } }),
            Err(error) => {
                Self::Other(html! { p.remark { "Not shown: " (name(error.to_string())) } })
            }
        }
    }

    /// Compares two versions, if both are text and the decoder's limits allow it.
    pub(crate) async fn compare(
        &self,
        new: &Self,
        place: &VolumePlace<'_>,
    ) -> PageResult<Option<TextComparison>> {
        let (Self::Text(old), Self::Text(new)) = (self, new) else {
            return Ok(None);
        };
        let failed = |error: &dyn std::fmt::Display| {
            PageError::new(hyper::StatusCode::SERVICE_UNAVAILABLE, error)
        };
        let slot = place.request.gateway.decoder_slots.acquire().await;
        let _slot = slot.map_err(|error| failed(&error))?;

        let texts = postcard::to_vec(&(old, new)).map_err(|error| failed(&error))?;
        let output = ContentDecoder::Comparison.run(texts).await;
        let output = output.map_err(|error| failed(&error))?;
        Ok(output.and_then(|bytes| postcard::from_bytes(&bytes).ok()))
    }

    pub(crate) fn to_markup(&self) -> Html {
        match self {
            Self::Other(markup) => markup.clone(),
            Self::Text(text) if text.is_empty() => html! { p.remark { "The file is empty." } },
            Self::Text(text) => text_markup(text, text.len() > SHOWN_BYTES_MAX),
        }
    }
}

fn no_preview(size: u64) -> Html {
    html! { p.remark { "There is no preview of this file (" (format_bytes(size)) ")." } }
}

fn text_markup(text: &str, has_more: bool) -> Html {
    html! {
        // A parser drops the line break that directly follows `pre`.
        pre.preview { "\n" (text[..text.floor_char_boundary(SHOWN_BYTES_MAX)]) }
        @if has_more { p.remark { "Only the start is shown. Download the file to see it all." } }
    }
}
