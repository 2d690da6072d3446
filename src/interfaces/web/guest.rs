//! Serves the links of `cellfs share`.
//!
//! A link has the form `/-/link/SECRET/PATH`. A program gets the file there, or a directory as an
//! archive, and adds files by `PUT`. A browser is sent to the view Files, whose key is the secret.
//!
//! Invariant: only the token of a link counts in an address, so no other token ends up in a browser's history.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::tasks;
use cellfs_cell::tokens::links::LINK_PREFIX;
use cellfs_cell::tokens::named::hash_secret;
use cellfs_cell::tokens::passwords::LinkRefusal;
use cellfs_files::{GuestEntry, UploadSource};
use futures::future::BoxFuture;
use hyper::body::{Body, Incoming};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, header};

use super::address::FormFields;
use super::error::{PageError, PageResult};
use super::files::{archive, streams};
use super::request::PageRequest;
use super::sessions::WebSession;
use super::{WebGateway, layout};
use crate::http::{self, HttpPeer, ResponseBody, decode_escapes, drain_body, next_buffer};

/// Stands for the secret of a link that has ended, and is that of no token.
const ENDED_KEY: &str = "cellfs_ended";

/// Returns the request of a guest, if the secret is that of a valid link, and the headers have its password.
pub(super) fn admit(
    gateway: &WebGateway,
    secret: &str,
    headers: &HeaderMap,
    fields: FormFields,
) -> Result<PageRequest, LinkRefusal> {
    let password = http::request_token(headers);
    let credential = gateway.tokens.unlock_link(secret, password.as_deref())?;
    let grant = gateway.tokens.authorize(&credential);
    let grant = grant
        .filter(|grant| grant.terms.link)
        .ok_or(LinkRefusal::Invalid)?;
    let session = Arc::new(WebSession::of_shared_link(&credential));
    Ok(PageRequest::new(gateway.clone(), session, grant, fields))
}

/// A browser keeps one password for each realm, so each link has a realm of its own.
fn format_challenge(secret: &str) -> String {
    let link = data_encoding::HEXLOWER.encode(&hash_secret(secret)[..4]);
    format!("Basic realm=\"cellfs link {link}\", charset=\"UTF-8\"")
}

/// Answers a guest who is not admitted. `render` makes a page or a text of the reason.
pub(super) fn turn_away(
    secret: &str,
    refusal: LinkRefusal,
    render: impl FnOnce(&PageError) -> Response<ResponseBody>,
) -> Response<ResponseBody> {
    match refusal {
        LinkRefusal::Invalid => render(
            &PageError::forbidden(
                "this link has expired, was revoked, has ended with its file, or is incomplete",
            )
            .hint("ask the person who sent it for a new one"),
        ),
        LinkRefusal::NeedsPassword => {
            let error = PageError::new(
                StatusCode::UNAUTHORIZED,
                "this link needs the right password",
            );
            let mut response = render(&error.hint("any user name will do. A browser asks again when you reload, and curl needs `-u guest`"));
            http::set_header(
                &mut response,
                header::WWW_AUTHENTICATE,
                format_challenge(secret),
            );
            response
        }
        LinkRefusal::TooManyGuesses(wait) => {
            let seconds = wait.as_secs() + 1;
            let error = PageError::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too many wrong passwords were tried for this link",
            );
            let mut response = render(&error.hint(format!("try again in {seconds} s")));
            http::set_header(&mut response, header::RETRY_AFTER, seconds);
            response
        }
    }
}

/// Answers a request whose path begins with [`LINK_PREFIX`].
pub(super) async fn serve_link(
    gateway: &WebGateway,
    sent: Request<Incoming>,
    peer: HttpPeer,
) -> Response<ResponseBody> {
    let address = sent.uri().path()[LINK_PREFIX.len()..].to_owned();
    let (secret, below) = address.split_once('/').unwrap_or((&address, ""));
    let is_read = matches!(*sent.method(), Method::GET | Method::HEAD);
    if !is_read && sent.method() != Method::PUT {
        let refusal = http::text(
            StatusCode::METHOD_NOT_ALLOWED,
            "use GET, or `curl -T FILE LINK`\n",
        );
        return http::with_allow(refusal, "GET, HEAD, PUT");
    }

    let is_browser = is_read && layout::accepts_html(sent.headers());
    // The way from the link to the directory of the pages. A proxy may have added a prefix.
    let upwards = "../".repeat(address.matches('/').count() + 1);
    let refuse =
        |error: &PageError| layout::invite_retry(http::text(error.status, error.to_text()));
    let mut request = match admit(gateway, secret, sent.headers(), FormFields::default()) {
        Ok(request) => request,
        // Only below that directory does a page find its style sheet.
        Err(LinkRefusal::Invalid) if is_browser => {
            return layout::redirect(format!("{upwards}{ENDED_KEY}/"));
        }
        Err(refusal) => return turn_away(secret, refusal, refuse),
    };
    // Chat programs and mail servers add parameters of their own, so only this one is looked at.
    if FormFields::parse(sent.uri().query().unwrap_or_default().as_bytes()).has("at") {
        return refuse(&PageError::forbidden(
            "a link shows only the current version",
        ));
    }

    let shared = request.grant.path.clone();
    let answer = async {
        let path = find_path(&request, below).await?;
        request.fields.set("path", path);
        let place = request.place()?;
        if is_browser {
            return Ok(layout::redirect(format!(
                "{upwards}{secret}/{}",
                place.link("files")
            )));
        }
        if !is_read {
            let (head, body) = sent.into_parts();
            return receive(&request, &head, body).await;
        }
        if place.stat(None).await?.kind == "directory" {
            archive::send(&place, None, None).await
        } else {
            streams::download(&request, sent, peer).await
        }
    };
    answer
        .await
        .unwrap_or_else(|error: PageError| refuse(&error.for_guest(&shared)))
}

/// Returns the path from the shared entry. The link to a file ends with that file's name.
async fn find_path(request: &PageRequest, escaped: &str) -> PageResult<Vec<u8>> {
    let below = decode_escapes(escaped)
        .ok_or_else(|| PageError::invalid("the address has a broken % escape"))?;
    let shared = request.place()?;
    let is_own_name = below == shared.name()
        && !request.grant.terms.upload_only
        && shared.stat(None).await?.kind != "directory";
    Ok(if is_own_name { Vec::new() } else { below })
}

/// The body of a `PUT`.
struct SentContent {
    body: Incoming,
    is_requested: bool,
    stated_len: Option<u64>,
}

impl UploadSource for SentContent {
    fn stated_len(&self) -> Option<u64> {
        self.stated_len
    }

    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            self.is_requested = true;
            next_buffer(&mut self.body).await
        })
    }
}

/// Creates a file, or a directory if the address ends with a slash.
async fn receive(
    request: &PageRequest,
    head: &Parts,
    body: Incoming,
) -> PageResult<Response<ResponseBody>> {
    let mut content = SentContent {
        stated_len: body.size_hint().exact(),
        body,
        is_requested: false,
    };
    let is_part = [header::CONTENT_RANGE, header::CONTENT_ENCODING]
        .iter()
        .any(|name| head.headers.contains_key(name));
    let place = request.place()?;
    let added = if is_part {
        Err(PageError::invalid(
            "send the whole file, without an encoding",
        ))
    } else if !head.uri.path().ends_with('/') {
        place.add_as_guest(GuestEntry::File(&mut content)).await
    } else if content.body.is_end_stream() {
        place.add_as_guest(GuestEntry::Directory).await
    } else {
        Err(PageError::invalid("the file has no name").hint("add one to the link"))
    };
    // A client that is still sending would miss a refusal if the connection closed.
    if content.is_requested || !head.headers.contains_key(header::EXPECT) {
        tasks::spawn(drain_body(content.body));
    }
    added.map(|()| http::text(StatusCode::CREATED, "stored\n"))
}
