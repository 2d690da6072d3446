//! Receives one file from a form. The script sends dropped files in the same way, one by one.
//!
//! Invariant: an upload replaces a file only if the request has the tag of that file, which the
//! script sends after it has asked the person.

use std::io;

use bytes::Bytes;
use cellfs_base::readable::format_bytes;
use cellfs_base::tasks;
use cellfs_files::{FilesError, GuestEntry, UploadSource};
use cellfs_volume::fs::by_path::{PathEdit, WriteAttributes};
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{HeaderMap, Response, StatusCode, header};
use maud::{Html, html};

use crate::api::form::{FormDecoder, FormError};
use crate::http::{self, ResponseBody, drain_body, next_buffer};
use crate::web::error::PageResult;
use crate::web::layout::{ActionOutcome, MainTab, PageView, is_from_script};
use crate::web::request::{PageRequest, VolumePlace};
use crate::web::widgets::{PageIcon, empty_state, icon, name};

pub(super) fn form(folder: &VolumePlace<'_>) -> Html {
    html! {
        form #upload method="post" enctype="multipart/form-data" action=(folder.link("upload")) data-new-only[folder.request.is_guest()] {
            input.without-script type="file" name="file" required aria-label="File to upload";
            button.primary { (icon(PageIcon::Upload)) "Upload" }
        }
    }
}

/// Renders the only page of a link that shows nothing.
pub(super) fn show_drop_page(folder: &VolumePlace<'_>) -> PageView {
    let request = folder.request;
    let room = request.gateway.tokens.upload_room(&request.session.token);
    let body = html! {
        header.title {
            div { h1 { "Send files" } }
            div.actions { (form(folder)) }
        }
        p #room.muted data-live { "You can add " (format_bytes(room)) " more." }
        ul #uploads.uploads aria-live="polite" {}
        section.card.flush {
            (empty_state(PageIcon::Upload, "Drop files here to send them. Neither you nor other guests can see what was sent."))
        }
    };
    PageView::new(MainTab::Files, "Send files", body)
}

/// Answers with the tag of the entry that an upload would replace, or with nothing.
pub(crate) async fn show_tag(request: &PageRequest) -> PageResult<Response<ResponseBody>> {
    if request.grant.terms.upload_only {
        return Ok(http::text(StatusCode::OK, ""));
    }
    let target = request.place()?.below(request.fields.bytes("name"))?;
    let tag = target.find(None).await?.map(|found| found.etag);
    Ok(http::text(StatusCode::OK, tag.unwrap_or_default()))
}

struct UploadedForm {
    body: Incoming,
    decoder: FormDecoder,
    /// Content that has arrived together with the file's name.
    start: Option<Bytes>,
}

impl UploadSource for UploadedForm {
    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            if self.start.is_some() {
                return Ok(self.start.take());
            }
            let decoded = match next_buffer(&mut self.body).await? {
                Some(buffer) => self.decoder.decode(buffer).map(Some),
                None => self.decoder.finish().map(|()| None),
            };
            decoded.map_err(io::Error::other)
        })
    }
}

impl UploadedForm {
    /// Reads until the file begins.
    async fn read_name(&mut self) -> PageResult<String> {
        loop {
            let buffer = self.next_buffer().await.map_err(FilesError::from_upload)?;
            match (self.decoder.file_name(), buffer) {
                (Some(name), start @ Some(_)) => {
                    self.start = start;
                    return Ok(name.to_owned());
                }
                (None, Some(nothing)) if nothing.is_empty() => {}
                _ => return Err(FormError::NoFile.into()),
            }
        }
    }

    async fn store<'a>(&mut self, request: &'a PageRequest) -> PageResult<VolumePlace<'a>> {
        let folder = request.place()?;
        let own_name = self.read_name().await?;
        // The script names the file itself, because a form garbles quotes and line breaks.
        let target = folder.below(match request.fields.bytes("name") {
            [] => own_name.as_bytes(),
            given => given,
        })?;
        if request.is_guest() {
            target.add_as_guest(GuestEntry::File(self)).await?;
            return Ok(target);
        }
        let edit = PathEdit::Write(WriteAttributes::default());
        target
            .change(edit, request.fields.text("replaces"), self)
            .await?;
        Ok(target)
    }
}

pub(crate) async fn receive(
    request: &PageRequest,
    headers: &HeaderMap,
    body: Incoming,
) -> PageResult<ActionOutcome> {
    let media_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let decoder = FormDecoder::for_media_type(media_type.unwrap_or_default())?;
    let mut form = UploadedForm {
        body,
        decoder: decoder.ok_or(FormError::NoFile)?,
        start: None,
    };
    let stored = form.store(request).await;
    // A browser that is still sending would miss a refusal if the connection closed.
    tasks::spawn(drain_body(form.body));
    let file = stored?;
    let next = file.parent_or_self().link("files");
    Ok(if is_from_script(headers) {
        ActionOutcome { next, notice: None }
    } else {
        ActionOutcome::done(next, &html! { "Uploaded " (name(file.name())) "." })
    })
}
