//! Implements `cellfs hook`, run by git during a push.
//!
//! The hook makes a single blocking request over the gateway's `hook.sock`. The hook, and thus the
//! push, fails if the node is unreachable or the push session has ended.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::pkt::{self, read_section};
use crate::control::socket::SocketPath;

/// Environment variable holding the directory of `hook.sock`.
pub(super) const ENV_DIR: &str = "CELLFS_HOOK_DIR";
/// Environment variable holding the secret key of the push session.
pub(super) const ENV_PUSH: &str = "CELLFS_PUSH";
/// Name of the socket in the gateway's directory.
pub(super) const SOCKET_NAME: &str = "hook.sock";
/// Maximum size of a request or reply. Enough for about 400,000 refs.
pub(super) const LINE_BYTES_MAX: u64 = 64 << 20;

/// The calling hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum HookKind {
    /// Objects are in quarantine.
    PreReceive,
    /// Objects are in the repository; refs are to be moved.
    ProcReceive,
}

/// A request from a hook to the node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HookRequest {
    pub(super) push: String,
    pub(super) hook: HookKind,
    pub(super) atomic: bool,
    pub(super) options: Vec<String>,
    /// Old id, new id, name.
    pub(super) updates: Vec<(String, String, String)>,
    /// The name of the quarantine directory within `objects/`.
    #[serde(default)]
    pub(super) quarantine: Option<String>,
}

/// The node's reply to a hook.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct HookReply {
    /// The reason for rejecting the whole push.
    pub(super) refused: Option<String>,
    /// The rejection reason per update, or null if accepted.
    pub(super) verdicts: Vec<Option<String>>,
}

/// A hook failure. git shows the message to the pushing user.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HookError {
    /// The hook was run manually or by a receive-pack outside cellfs.
    #[error(
        "this hook runs only during a push through cellfs: push to the URL printed by `cellfs \
         url --write`"
    )]
    OutsideGateway,
    /// The node is unreachable.
    #[error("cannot reach the cellfs node: {0}")]
    Node(#[source] io::Error),
    /// git violated the hook protocol.
    #[error("unexpected input from git: {0}")]
    Git(#[source] io::Error),
    /// The node refuses the push.
    #[error("{0}")]
    Refused(String),
}

fn bad(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn text(bytes: &[u8]) -> io::Result<&str> {
    std::str::from_utf8(bytes).map_err(|_| bad("names of refs and push options must be UTF-8"))
}

fn parse_update(line: &[u8]) -> io::Result<(String, String, String)> {
    let line = text(line)?.trim_end_matches('\n');
    let mut words = line.splitn(3, ' ').map(str::to_owned);
    match (words.next(), words.next(), words.next()) {
        (Some(old), Some(new), Some(name)) => Ok((old, new, name)),
        _ => Err(bad("an update is `OLD NEW REF`")),
    }
}

/// Runs the `pre-receive` hook.
///
/// # Errors
/// Fails if the node refuses the push or is unreachable.
pub fn pre_receive() -> Result<(), HookError> {
    let lines = io::stdin().lock().split(b'\n');
    let updates = lines
        .map(|l| parse_update(&l?))
        .collect::<io::Result<Vec<_>>>();
    let push = HookInput {
        updates: updates.map_err(HookError::Git)?,
        ..HookInput::default()
    };
    query_node(HookKind::PreReceive, push).map(drop)
}

/// Runs the `proc-receive` hook (protocol version 1, see githooks(5)).
///
/// # Errors
/// Fails on protocol errors or if the node is unreachable.
pub fn proc_receive() -> Result<(), HookError> {
    let (mut from, mut to) = (io::stdin().lock(), io::stdout().lock());
    let input = read_push(&mut from, &mut to).map_err(HookError::Git)?;
    let names: Vec<String> = input.updates.iter().map(|u| u.2.clone()).collect();
    let verdicts = match query_node(HookKind::ProcReceive, input) {
        Ok(verdicts) => verdicts,
        Err(HookError::Refused(why)) => names.iter().map(|_| Some(why.clone())).collect(),
        Err(other) => return Err(other),
    };
    report(&mut to, &names, &verdicts).map_err(HookError::Git)
}

/// What git tells a hook about a push.
#[derive(Default)]
struct HookInput {
    atomic: bool,
    options: Vec<String>,
    updates: Vec<(String, String, String)>,
}

fn read_push(from: &mut impl Read, to: &mut impl Write) -> io::Result<HookInput> {
    let hello = read_section(from)?;
    let hello = hello.first().ok_or_else(|| bad("no version"))?;
    let (version, features) = match hello.iter().position(|b| *b == 0) {
        Some(n) => (hello.get(..n), hello.get(n + 1..)),
        None => (Some(hello.as_slice()), None),
    };
    if text(version.unwrap_or_default())?.trim_end() != "version=1" {
        return Err(bad("unsupported proc-receive version; expected 1"));
    }
    let features = text(features.unwrap_or_default())?;
    let has = |f: &str| features.split_ascii_whitespace().any(|x| x == f);
    pkt::write(to, b"version=1\0atomic push-options\n")?;
    pkt::flush(to)?;
    let updates = read_section(from)?;
    let options = if has("push-options") {
        read_section(from)?
    } else {
        Vec::new()
    };
    Ok(HookInput {
        atomic: has("atomic"),
        options: options
            .iter()
            .map(|o| text(o).map(|o| o.trim_end_matches('\n').to_owned()))
            .collect::<io::Result<_>>()?,
        updates: updates
            .iter()
            .map(|u| parse_update(u))
            .collect::<io::Result<_>>()?,
    })
}

fn report(to: &mut impl Write, names: &[String], verdicts: &[Option<String>]) -> io::Result<()> {
    if names.len() != verdicts.len() {
        return Err(bad("the node returned the wrong number of ref results"));
    }
    for (name, verdict) in names.iter().zip(verdicts) {
        let line = match verdict {
            None => format!("ok {name}"),
            Some(why) => {
                let why: String = why
                    .chars()
                    .map(|c| if c.is_control() { ' ' } else { c })
                    .take(1_000)
                    .collect();
                format!("ng {name} {why}")
            }
        };
        pkt::write(to, line.as_bytes())?;
    }
    pkt::flush(to)
}

fn query_node(hook: HookKind, input: HookInput) -> Result<Vec<Option<String>>, HookError> {
    let (Some(dir), Ok(push)) = (std::env::var_os(ENV_DIR), std::env::var(ENV_PUSH)) else {
        return Err(HookError::OutsideGateway);
    };
    let request = HookRequest {
        push,
        hook,
        atomic: input.atomic,
        options: input.options,
        updates: input.updates,
        quarantine: std::env::var_os("GIT_QUARANTINE_PATH")
            .and_then(|path| Some(Path::new(&path).file_name()?.to_str()?.to_owned())),
    };
    let reply = exchange(Path::new(&dir), &request).map_err(HookError::Node)?;
    match reply.refused {
        Some(why) => Err(HookError::Refused(why)),
        None => Ok(reply.verdicts),
    }
}

fn exchange(dir: &Path, request: &HookRequest) -> io::Result<HookReply> {
    let path = SocketPath::new(dir, SOCKET_NAME)?;
    let mut stream = UnixStream::connect(path.path())?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line)?;
    let mut answer = Vec::new();
    BufReader::new(stream)
        .take(LINE_BYTES_MAX)
        .read_until(b'\n', &mut answer)?;
    Ok(serde_json::from_slice(&answer)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_receive_follows_the_githooks_protocol() {
        let id = "1".repeat(40);
        let zero = "0".repeat(40);
        let mut from = Vec::new();
        pkt::write(&mut from, b"version=1\0push-options atomic").expect("short");
        pkt::flush(&mut from).expect("memory");
        pkt::write(&mut from, format!("{zero} {id} refs/heads/a").as_bytes()).expect("short");
        pkt::flush(&mut from).expect("memory");
        pkt::write(&mut from, b"key=value").expect("short");
        pkt::flush(&mut from).expect("memory");
        let mut to = Vec::new();
        let input = read_push(&mut from.as_slice(), &mut to).expect("good");
        assert!(input.atomic && input.options == ["key=value"]);
        assert_eq!(input.updates, [(zero, id, "refs/heads/a".to_owned())]);
        to.clear();
        let names = ["refs/heads/a".to_owned(), "refs/heads/b".to_owned()];
        report(&mut to, &names, &[None, Some("not\nnow".to_owned())]).expect("memory");
        assert_eq!(to, b"0013ok refs/heads/a001bng refs/heads/b not now0000");
        assert!(report(&mut to, &names, &[None]).is_err());
    }

    #[test]
    fn malformed_git_input_is_rejected() {
        for bad in [
            &b""[..],
            b"0000",
            b"000dversion=20000",
            b"0007abc",
            b"000eversion=1\n",
        ] {
            assert!(read_push(&mut &*bad, &mut Vec::new()).is_err());
        }
    }
}
