//! A small HTTP client. A real one would be a process, which cannot wait for a simulated node.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

use gix::bstr::ByteSlice;
use harness::SOON;
use harness::whole_cell::cell::HttpCall;

#[derive(Debug)]
pub(super) struct HttpAnswer {
    pub(super) status: u16,
    /// The entity tag, which may be empty.
    pub(super) tag: String,
    pub(super) body: Vec<u8>,
}

/// Sends a request to `http://USER:TOKEN@ADDRESS`. Each line of `headers` ends with CRLF.
pub(super) fn send(server: &str, call: HttpCall<'_>, headers: &str) -> io::Result<HttpAnswer> {
    let HttpCall {
        method,
        route,
        body,
    } = call;
    let (credentials, address) = server
        .trim_start_matches("http://")
        .split_once('@')
        .expect("a token");
    let credentials = data_encoding::BASE64.encode(credentials.as_bytes());
    let mut stream = TcpStream::connect(address.parse::<SocketAddr>().expect("an address"))?;
    stream.set_read_timeout(Some(SOON))?;
    stream.set_write_timeout(Some(SOON))?;

    // In HTTP/1.0, a body is never cut into chunks.
    let len = body.len();
    let head = format!(
        "{method} {route} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Basic {credentials}\r\n\
         Content-Length: {len}\r\n{headers}\r\n"
    );
    // The node may refuse the request before it has read the body.
    let sent = stream.write_all(&[head.as_bytes(), body].concat());
    let mut bytes = Vec::new();
    let received = stream.read_to_end(&mut bytes);
    parse_answer(&bytes, method).ok_or_else(|| {
        sent.and(received)
            .err()
            .unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into())
    })
}

/// Returns `None` for an incomplete answer.
fn parse_answer(bytes: &[u8], method: &str) -> Option<HttpAnswer> {
    let (head, body) = bytes.split_once_str("\r\n\r\n")?;
    let head = head.to_str().ok()?;
    let find_header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name));
    let is_whole = method == "HEAD"
        || find_header("content-length: ").is_none_or(|len| len == body.len().to_string());
    let answer = HttpAnswer {
        status: head.split(' ').nth(1)?.parse().ok()?,
        tag: find_header("etag: ").unwrap_or_default().to_owned(),
        body: body.to_vec(),
    };
    is_whole.then_some(answer)
}
