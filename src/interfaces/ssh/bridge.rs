//! Sends requests to the node's own HTTP gateways, through a pipe in memory.
//!
//! git and git-lfs thus meet the same code over SSH as over HTTP, with its checks and its limits.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cellfs_base::id::VolumeName;
use cellfs_base::tasks;
use futures::TryStreamExt;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

use super::{KEY_REFUSAL, SessionInput, SessionOutput};
use crate::http::{HttpSite, ResponseBody, serve_in_process};

const PIPE_BYTES: usize = 256 << 10;
/// The longest answer that is read whole: a page of 1,000 locks with long paths.
const ANSWER_BYTES_MAX: usize = 32 << 20;

/// A client of one volume.
pub(super) struct HttpBridge {
    site: Arc<HttpSite>,
    volume: VolumeName,
    authorization: String,
}

pub(super) fn whole_body(bytes: impl Into<Bytes>) -> ResponseBody {
    let body = Full::new(bytes.into());
    body.map_err(|never| match never {}).boxed_unsync()
}

impl HttpBridge {
    pub(super) fn new(site: Arc<HttpSite>, volume: VolumeName, credential: &str) -> Self {
        Self {
            site,
            volume,
            authorization: format!("Bearer {credential}"),
        }
    }

    /// Begins a request for a route below `/VOLUME.git/`.
    pub(super) fn begin(&self, method: Method, route: &str) -> Builder {
        let request = Request::builder().method(method);
        request
            .uri(format!("/{}.git/{route}", self.volume))
            .header(header::HOST, "localhost")
            .header(header::AUTHORIZATION, &self.authorization)
    }

    /// Dropping the response ends the request, as the disconnect of an HTTP client does.
    pub(super) async fn send(
        &self,
        head: Builder,
        body: ResponseBody,
    ) -> io::Result<Response<Incoming>> {
        let request = head.body(body).map_err(io::Error::other)?;
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        tasks::spawn(serve_in_process(theirs, self.site.clone()));
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(ours));
        let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
        tasks::spawn(connection);
        sender.send_request(request).await.map_err(broken_off)
    }

    /// Returns the body of a successful response. The body of any other becomes the error.
    pub(super) async fn call(&self, head: Builder, body: ResponseBody) -> io::Result<SessionInput> {
        let response = self.send(head, body).await?;
        match response.status() {
            StatusCode::OK => Ok(open_body(response)),
            StatusCode::UNAUTHORIZED => Err(io::Error::other(KEY_REFUSAL)),
            _ => {
                let text = read_body(response).await?;
                Err(io::Error::other(String::from_utf8_lossy(&text).trim_end()))
            }
        }
    }
}

fn broken_off(error: hyper::Error) -> io::Error {
    tracing::debug!(%error, "a request of an SSH session broke off");
    io::Error::other("the transfer broke off: the key was revoked, or the node's log has the cause")
}

pub(super) fn open_body(response: Response<Incoming>) -> SessionInput {
    let buffers = response.into_body().into_data_stream().map_err(broken_off);
    Box::pin(StreamReader::new(buffers))
}

pub(super) async fn read_body(response: Response<Incoming>) -> io::Result<Bytes> {
    let all = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect();
    Ok(all.await.map_err(io::Error::other)?.to_bytes())
}

/// Passes the rest of a body on to the client.
pub(super) async fn forward(
    mut body: SessionInput,
    output: &mut dyn SessionOutput,
) -> io::Result<()> {
    let mut buffer = BytesMut::with_capacity(PIPE_BYTES);
    while body.read_buf(&mut buffer).await? > 0 {
        output.send(buffer.split().freeze()).await?;
        buffer.reserve(PIPE_BYTES / 4);
    }
    Ok(())
}
