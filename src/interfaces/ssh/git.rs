//! Translates git's conversation on one connection into the separate requests of smart HTTP.
//!
//! Protocol 2 and a push consist of such requests anyway. A fetch in protocol 0 relies on the server's
//! memory, so each request repeats what the server must know, and the answers to that are left out.
//!
//! No git process runs while the client thinks. It may do so for hours, as when git-lfs uploads first.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use cellfs_base::memory::MemoryClaim;
use futures::StreamExt;
use hyper::{Method, header};
use tokio_util::io::ReaderStream;

use super::bridge::{HttpBridge, forward, whole_body};
use super::command::SshGitService;
use super::{SessionInput, SessionOutput};
use crate::git::pkt::{self, PktLine, invalid};
use crate::http::{ResponseBody, stream};

/// The longest request of a fetch, as over HTTP.
const REQUEST_BYTES_MAX: usize = 32 << 20;
const BUFFER_BYTES: usize = 64 << 10;

/// One connection of a git client.
struct GitConversation<'a> {
    bridge: &'a HttpBridge,
    /// The last part of the service's route.
    name: &'static str,
    is_v2: bool,
    output: &'a mut dyn SessionOutput,
}

pub(super) async fn serve(
    bridge: &HttpBridge,
    service: SshGitService,
    protocol: &str,
    mut input: SessionInput,
    output: &mut dyn SessionOutput,
) -> io::Result<()> {
    let mut git = GitConversation {
        bridge,
        name: match service {
            SshGitService::Fetch => "git-upload-pack",
            SshGitService::Push => "git-receive-pack",
            SshGitService::Archive => "git-upload-archive",
        },
        is_v2: service == SshGitService::Fetch
            && protocol.split(':').any(|option| option == "version=2"),
        output,
    };
    if service != SshGitService::Archive {
        git.advertise().await?;
    }
    match service {
        SshGitService::Push => git.push(input).await,
        SshGitService::Fetch if !git.is_v2 => git.negotiate(input).await,
        SshGitService::Fetch | SshGitService::Archive => {
            while let Some(request) = read_request(&mut input).await? {
                let answer = git.post(whole_body(request)).await?;
                forward(answer, git.output).await?;
                if service == SshGitService::Archive {
                    break;
                }
            }
            Ok(())
        }
    }
}

/// Reads the lines up to a flush, with the flush. Returns `None` if the client has finished.
async fn read_request(input: &mut SessionInput) -> io::Result<Option<Vec<u8>>> {
    let Some(first) = PktLine::read(input).await?.filter(|line| !line.is_flush()) else {
        return Ok(None);
    };
    let mut request = first.0.to_vec();
    let mut claim = MemoryClaim::default();
    loop {
        let line = PktLine::require(input).await?;
        append(&mut request, &line.0, &mut claim)?;
        if line.is_flush() {
            return Ok(Some(request));
        }
    }
}

fn append(request: &mut Vec<u8>, bytes: &[u8], claim: &mut MemoryClaim) -> io::Result<()> {
    request.extend_from_slice(bytes);
    claim
        .grow_to(request.capacity() as u64)
        .map_err(io::Error::other)?;
    if request.len() > REQUEST_BYTES_MAX {
        Err(invalid("the request is too large"))
    } else {
        Ok(())
    }
}

impl GitConversation<'_> {
    async fn call(
        &mut self,
        method: Method,
        route: &str,
        body: ResponseBody,
    ) -> io::Result<SessionInput> {
        let media_type = format!("application/x-{}-request", self.name);
        let head = self
            .bridge
            .begin(method, route)
            .header(header::CONTENT_TYPE, media_type);
        let protocol = if self.is_v2 { "version=2" } else { "version=0" };
        self.bridge
            .call(head.header("git-protocol", protocol), body)
            .await
    }

    async fn post(&mut self, body: ResponseBody) -> io::Result<SessionInput> {
        self.call(Method::POST, self.name, body).await
    }

    async fn advertise(&mut self) -> io::Result<()> {
        let route = format!("info/refs?service={}", self.name);
        let mut answer = self.call(Method::GET, &route, whole_body("")).await?;
        if !self.is_v2 {
            // HTTP puts a line with the service's name and a flush in front.
            while !PktLine::require(&mut answer).await?.is_flush() {}
            let first = PktLine::require(&mut answer).await?;
            self.output.send(remove_no_done(first)?).await?;
        }
        forward(answer, self.output).await
    }

    async fn push(&mut self, mut input: SessionInput) -> io::Result<()> {
        let Some(first) = PktLine::read(&mut input)
            .await?
            .filter(|line| !line.is_flush())
        else {
            return Ok(());
        };
        // git finds the end of the pack itself, and answers while the input is still open.
        let rest = ReaderStream::with_capacity(input, BUFFER_BYTES);
        let body = stream(futures::stream::iter([Ok(first.0)]).chain(rest));
        let answer = self.post(body).await?;
        forward(answer, self.output).await
    }

    /// Serves a fetch in protocol 0.
    async fn negotiate(&mut self, mut input: SessionInput) -> io::Result<()> {
        let Some(wants) = read_request(&mut input).await? else {
            return Ok(());
        };
        let mut state = FetchNegotiation::new(wants).await?;
        if state.deepens {
            // The client waits for the new shallow commits before it names any commit of its own.
            let answer = self.post(whole_body(state.wants.clone())).await?;
            forward(answer, self.output).await?;
        }
        loop {
            let NegotiationRound { request, is_done } = state.read_round(&mut input).await?;
            let mut answer = self.post(whole_body(request)).await?;
            let mut is_repeated = state.deepens;
            let mut lines = Vec::new();
            // Unless the client is done, the answer ends after the acknowledgements.
            while let Some(line) = PktLine::read(&mut answer).await? {
                if line.text().starts_with(b"ERR ") {
                    return self.output.send(line.0).await;
                }
                if is_repeated {
                    is_repeated = !line.is_flush();
                    continue;
                }
                let AckVerdict { is_news, is_last } = state.judge(line.text());
                lines.extend_from_slice(if is_news { &line.0 } else { &[] });
                if is_last {
                    break;
                }
            }
            self.output.send(lines.into()).await?;
            if is_done {
                return forward(answer, self.output).await;
            }
        }
    }
}

/// The capability `no-done` lets a server over HTTP send the pack before the client asks for it.
fn remove_no_done(first: PktLine) -> io::Result<Bytes> {
    const CAPABILITY: &[u8] = b" no-done";
    let text = first.text();
    let Some(at) = text
        .windows(CAPABILITY.len())
        .position(|window| window == CAPABILITY)
    else {
        return Ok(first.0);
    };
    let mut line = Vec::new();
    pkt::write(
        &mut line,
        &[&text[..at], &text[at + CAPABILITY.len()..], b"\n"].concat(),
    )?;
    Ok(line.into())
}

/// One request of a negotiation.
struct NegotiationRound {
    request: Vec<u8>,
    /// The client has no more commits to offer.
    is_done: bool,
}

/// What to do with a line of the server's acknowledgements.
#[derive(Debug, PartialEq, Eq)]
struct AckVerdict {
    is_news: bool,
    is_last: bool,
}

/// What a server in protocol 0 would remember. gitprotocol-pack(5) describes the exchange.
struct FetchNegotiation {
    /// The client's first section.
    wants: Vec<u8>,
    deepens: bool,
    /// Without the capability, the server acknowledges only the first common commit.
    has_multi_ack: bool,
    /// The commits that the server has acknowledged, which each request repeats.
    common: BTreeSet<Vec<u8>>,
}

impl FetchNegotiation {
    async fn new(wants: Vec<u8>) -> io::Result<Self> {
        let mut rest = wants.as_slice();
        let mut deepens = false;
        let mut has_multi_ack = false;
        while let Some(line) = PktLine::read(&mut rest).await? {
            let mut words = line.text().split(|byte| *byte == b' ');
            deepens |= line.text().starts_with(b"deepen") && line.text() != b"deepen 0";
            has_multi_ack |= words.any(|word| word.starts_with(b"multi_ack"));
        }
        Ok(Self {
            wants,
            deepens,
            has_multi_ack,
            common: BTreeSet::new(),
        })
    }

    /// Returns the request for the client's next commits.
    async fn read_round(&self, input: &mut SessionInput) -> io::Result<NegotiationRound> {
        let mut request = self.wants.clone();
        let mut claim = MemoryClaim::default();
        for id in &self.common {
            pkt::write(&mut request, &[b"have ", id.as_slice(), b"\n"].concat())?;
        }
        loop {
            let line = PktLine::require(input).await?;
            append(&mut request, &line.0, &mut claim)?;
            if line.is_flush() || line.text() == b"done" {
                return Ok(NegotiationRound {
                    request,
                    is_done: !line.is_flush(),
                });
            }
        }
    }

    /// Returns whether the client is to get a line of the answer, and whether only a pack can follow.
    fn judge(&mut self, line: &[u8]) -> AckVerdict {
        match Vec::from_iter(line.split(|byte| *byte == b' '))[..] {
            [b"ACK", id, b"common" | b"continue"] => AckVerdict {
                is_news: self.common.insert(id.to_vec()),
                is_last: false,
            },
            [b"ACK", id] if !self.has_multi_ack => {
                let is_first = self.common.is_empty();
                self.common.extend(is_first.then(|| id.to_vec()));
                AckVerdict {
                    is_news: is_first,
                    is_last: true,
                }
            }
            [b"ACK", _] | [b"NAK"] => AckVerdict {
                is_news: true,
                is_last: true,
            },
            _ => AckVerdict {
                is_news: true,
                is_last: false,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEWS: AckVerdict = AckVerdict {
        is_news: true,
        is_last: false,
    };
    const LAST_NEWS: AckVerdict = AckVerdict {
        is_news: true,
        is_last: true,
    };
    const REPEAT: AckVerdict = AckVerdict {
        is_news: false,
        is_last: false,
    };
    const LAST_REPEAT: AckVerdict = AckVerdict {
        is_news: false,
        is_last: true,
    };

    async fn begin(capabilities: &str) -> FetchNegotiation {
        let wants = pkt::line(&format!("want 1 {capabilities}\n")) + "0000";
        FetchNegotiation::new(wants.into()).await.unwrap()
    }

    #[tokio::test]
    async fn each_common_commit_is_repeated_to_the_server_and_acknowledged_once() {
        let mut state = begin("multi_ack_detailed deepen-relative").await;
        assert!(!state.deepens);
        assert_eq!(state.judge(b"ACK a common"), NEWS);
        assert_eq!(state.judge(b"NAK"), LAST_NEWS);
        let mut input: SessionInput = Box::pin(&b"000bhave b\n0009done\n"[..]);
        let NegotiationRound { request, is_done } = state.read_round(&mut input).await.unwrap();
        assert!(is_done && request.ends_with(b"0000000bhave a\n000bhave b\n0009done\n"));
        assert_eq!(state.judge(b"ACK a common"), REPEAT);
        assert_eq!(state.judge(b"ACK b ready"), NEWS);
        assert_eq!(state.judge(b"ACK a"), LAST_NEWS);
    }

    #[tokio::test]
    async fn a_client_without_multi_ack_gets_one_acknowledgement() {
        let mut state = begin("ofs-delta").await;
        assert_eq!(state.judge(b"ACK a"), LAST_NEWS);
        assert_eq!(state.judge(b"ACK a"), LAST_REPEAT);
    }
}
