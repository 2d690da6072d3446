//! Implements `cellfs hook`, run by git during a push.
//!
//! The hook makes a single blocking request over the gateway's `hook.sock`. The hook, and thus the
//! push, fails if the node is unreachable or the push session has ended.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::socket::SocketPath;
use serde::{Deserialize, Serialize};

use super::pkt::{self, invalid, read_section};

/// Environment variable holding the directory of `hook.sock`.
pub(super) const ENV_DIR: &str = "CELLFS_HOOK_DIR";
/// Environment variable holding the secret key of the push session.
pub(super) const ENV_PUSH: &str = "CELLFS_PUSH";
/// Name of the socket in the gateway's directory.
pub(super) const SOCKET_NAME: &str = "hook.sock";
/// Maximum size of a request or reply. Enough for about 400,000 refs.
pub(super) const LINE_BYTES_MAX: u64 = 64 << 20;

/// The calling hook.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum HookKind {
    /// Objects are in quarantine.
    #[default]
    PreReceive,
    /// Objects are in the repository; refs are to be moved.
    ProcReceive,
}

/// The update of a ref, with its ids in hex. In JSON it is an array of the three fields.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(super) struct HookRefUpdate {
    pub(super) old: String,
    pub(super) new: String,
    pub(super) name: String,
}

impl Serialize for HookRefUpdate {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        [&self.old, &self.new, &self.name].serialize(serializer)
    }
}

/// A request from a hook to the node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct HookRequest {
    pub(super) push: String,
    pub(super) hook: HookKind,
    pub(super) atomic: bool,
    pub(super) options: Vec<String>,
    pub(super) updates: Vec<HookRefUpdate>,
    /// The name of the quarantine directory within `objects/`.
    pub(super) quarantine: Option<String>,
}

/// The node's reply to a hook.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct HookReply {
    /// The reason for rejecting the whole push.
    pub(super) refused: Option<String>,
    /// The rejection reason per update, or null if accepted.
    pub(super) verdicts: Vec<Option<String>>,
    /// Lines for the pushing user.
    pub(super) warnings: Vec<String>,
}

fn git_error(e: io::Error) -> CommandError {
    CommandError::failed(format!("unexpected input from git: {e}"))
}

fn text(bytes: &[u8]) -> io::Result<&str> {
    std::str::from_utf8(bytes).map_err(|_| invalid("names of refs and push options must be UTF-8"))
}

fn parse_update(line: &[u8]) -> io::Result<HookRefUpdate> {
    let line = text(line)?.trim_end_matches('\n');
    let mut words = line.splitn(3, ' ').map(str::to_owned);
    match (words.next(), words.next(), words.next()) {
        (Some(old), Some(new), Some(name)) => Ok(HookRefUpdate { old, new, name }),
        _ => Err(invalid("an update is `OLD NEW REF`")),
    }
}

/// Runs the `pre-receive` hook. git shows a failure to the pushing user.
///
/// # Errors
/// Fails if the node refuses the push or is unreachable.
pub fn pre_receive() -> CommandResult<()> {
    let mut request = HookRequest::default();
    for line in io::stdin().lock().split(b'\n') {
        let update = line.and_then(|line| parse_update(&line));
        request.updates.push(update.map_err(git_error)?);
    }
    let refused = query_node(request)?.refused;
    refused.map_or(Ok(()), |why| Err(CommandError::failed(why)))
}

/// Runs the `proc-receive` hook (protocol version 1, see githooks(5)).
///
/// # Errors
/// Fails on protocol errors or if the node is unreachable.
pub fn proc_receive() -> CommandResult<()> {
    let mut from = io::stdin().lock();
    let mut to = io::stdout().lock();
    let request = read_push(&mut from, &mut to).map_err(git_error)?;
    let names: Vec<String> = request
        .updates
        .iter()
        .map(|update| update.name.clone())
        .collect();
    let reply = query_node(request)?;
    for warning in &reply.warnings {
        // git passes the hook's standard error on to the client. The push stands even if that has gone.
        let warning = warning.replace(char::is_control, " ");
        let _ = writeln!(io::stderr(), "warning: {warning}");
    }
    let verdicts = match reply.refused {
        Some(why) => vec![Some(why); names.len()],
        None => reply.verdicts,
    };
    report(&mut to, &names, &verdicts).map_err(git_error)
}

fn read_push(from: &mut impl Read, to: &mut impl Write) -> io::Result<HookRequest> {
    let hello = read_section(from)?;
    let hello = hello.first().ok_or_else(|| invalid("no version"))?;
    let mut parts = hello.splitn(2, |byte| *byte == 0);
    let version = parts.next();
    let features = parts.next();
    if text(version.unwrap_or_default())?.trim_end() != "version=1" {
        return Err(invalid("unsupported proc-receive version; expected 1"));
    }

    let features = text(features.unwrap_or_default())?;
    let has = |f: &str| features.split_ascii_whitespace().any(|x| x == f);
    pkt::write(to, b"version=1\0atomic push-options\n")?;
    pkt::flush(to)?;
    let updates = read_section(from)?;
    let mut request = HookRequest {
        hook: HookKind::ProcReceive,
        atomic: has("atomic"),
        ..HookRequest::default()
    };
    if has("push-options") {
        for option in read_section(from)? {
            let option = text(&option)?.trim_end_matches('\n');
            request.options.push(option.to_owned());
        }
    }
    for update in updates {
        request.updates.push(parse_update(&update)?);
    }
    Ok(request)
}

fn report(to: &mut impl Write, names: &[String], verdicts: &[Option<String>]) -> io::Result<()> {
    if names.len() != verdicts.len() {
        return Err(invalid("the node returned the wrong number of ref results"));
    }
    for (name, verdict) in names.iter().zip(verdicts) {
        let line = match verdict {
            None => format!("ok {name}"),
            Some(why) => {
                let why = why.replace(char::is_control, " ");
                format!("ng {name} {why:.1000}")
            }
        };
        pkt::write(to, line.as_bytes())?;
    }
    pkt::flush(to)
}

/// Completes the request from the hook's environment, and sends it.
fn query_node(mut request: HookRequest) -> CommandResult<HookReply> {
    let (Some(dir), Ok(push)) = (std::env::var_os(ENV_DIR), std::env::var(ENV_PUSH)) else {
        return Err(CommandError::failed(
            "this hook runs only during a push through cellfs: push to the URL printed by `cellfs \
             volume url --write`",
        ));
    };
    request.push = push;
    request.quarantine = std::env::var_os("GIT_QUARANTINE_PATH")
        .and_then(|path| Some(Path::new(&path).file_name()?.to_str()?.to_owned()));
    exchange(Path::new(&dir), &request)
        .map_err(|e| CommandError::failed(format!("cannot reach the cellfs node: {e}")))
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
        assert_eq!(
            input.updates,
            [HookRefUpdate {
                old: zero,
                new: id,
                name: "refs/heads/a".to_owned()
            }]
        );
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
