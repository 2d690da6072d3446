//! Ends a streamed response when its token is revoked or expires.
//!
//! Invariant: the token is checked after a piece of the body is produced and before the piece is
//! sent. A client thus never receives data from after the revocation reached this node.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Response;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::CONTENT_TYPE;

use super::{NodeEndpoints, ResponseBody};

/// Marks a response that already depends on the credentials with which it was authorized.
#[derive(Clone, Copy)]
struct GuardMark;

/// Makes a successful response depend on `token` for as long as the body is being sent.
pub(super) fn guard(
    response: Response<ResponseBody>,
    token: Option<String>,
    endpoints: &Arc<dyn NodeEndpoints>,
) -> Response<ResponseBody> {
    // A page or a link has its own credentials. The header then holds a password of the link, or of a proxy.
    if response.extensions().get::<GuardMark>().is_some() {
        return response;
    }

    // The hooks of a push check the token, and the client must learn their verdict.
    let media_type = response.headers().get(CONTENT_TYPE);
    let is_push = media_type.is_some_and(|t| t == "application/x-git-receive-pack-result");
    let Some(token) = token.filter(|_| response.status().is_success() && !is_push) else {
        return response;
    };
    let endpoints = endpoints.clone();
    send_while(response, move || endpoints.access(&token).is_some())
}

/// Breaks a response off as soon as `is_valid` returns false. The request's `Authorization` then has no say.
pub fn send_while(
    mut response: Response<ResponseBody>,
    is_valid: impl Fn() -> bool + Send + 'static,
) -> Response<ResponseBody> {
    response.extensions_mut().insert(GuardMark);
    response.map(|body| {
        let revocable = RevocableBody {
            is_first_unchecked: body.size_hint().exact().is_some(),
            body,
            is_valid: Box::new(is_valid),
        };
        revocable.boxed_unsync()
    })
}

struct RevocableBody {
    body: ResponseBody,
    is_valid: Box<dyn Fn() -> bool + Send>,
    /// A buffered body is one piece, which the handler has just authorized.
    is_first_unchecked: bool,
}

impl Body for RevocableBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let is_exempt = std::mem::take(&mut self.is_first_unchecked) || frame.is_none();
        if is_exempt || (self.is_valid)() {
            return Poll::Ready(frame);
        }
        Poll::Ready(Some(Err(io::Error::other("the token is no longer valid"))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
