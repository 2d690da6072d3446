//! Answers hook requests by calling the host. Adds two guarantees missing from git: atomic pushes
//! stay atomic, and objects are durable before refs move.

use std::fs::File;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::Oid;
use cellfs_base::memory::{self, MemoryClaim, MemoryShortage};
use cellfs_base::tasks;
use cellfs_control::socket::SocketPath;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::task::AbortOnDropHandle;

use super::hook::{HookKind, HookRefUpdate, HookReply, HookRequest, LINE_BYTES_MAX, SOCKET_NAME};
use super::session::PushSessions;
use super::{GitHost, PushOutcome, RequestedRefUpdate};

/// Timeout for reading a hook request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes per read of a hook request.
const READ_BYTES: u64 = 64 << 10;
/// A request is in memory as text, as updates, as their verdicts, and in its commit.
const REQUEST_COPIES: u64 = 8;

/// Binds `hook.sock` in `dir` and answers hooks until the handle is dropped.
pub(super) fn start(
    dir: &Path,
    host: Arc<dyn GitHost>,
    sessions: Arc<PushSessions>,
) -> io::Result<AbortOnDropHandle<()>> {
    let path = SocketPath::new(dir, SOCKET_NAME)?;
    match std::fs::remove_file(path.path()) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }

    let listener = UnixListener::bind(path.path())?;
    std::fs::set_permissions(path.path(), std::fs::Permissions::from_mode(0o600))?;
    let task = tokio::spawn(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            };
            let host = Arc::clone(&host);
            let sessions = Arc::clone(&sessions);
            tasks::spawn(async move {
                if let Err(error) = serve(stream, host.as_ref(), &sessions).await {
                    tracing::warn!(%error, "a git hook could not be answered");
                }
            });
        }
    });
    Ok(AbortOnDropHandle::new(task))
}

async fn serve(stream: UnixStream, host: &dyn GitHost, sessions: &PushSessions) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut claim = MemoryClaim::default();
    let request = read_request(BufReader::new(read), &mut claim);
    let reply = match tokio::time::timeout(REQUEST_TIMEOUT, request).await?? {
        Ok(request) => handle_request(request, host, sessions).await,
        Err(why) => Err(why),
    };
    let mut bytes = serde_json::to_vec(&reply.unwrap_or_else(|why| HookReply {
        refused: Some(why),
        ..HookReply::default()
    }))?;
    bytes.push(b'\n');
    write.write_all(&bytes).await
}

/// Reads a request. A refused one is read to its end too, because the hook takes the reply only then.
async fn read_request(
    mut from: BufReader<tokio::net::unix::OwnedReadHalf>,
    claim: &mut MemoryClaim,
) -> io::Result<Result<HookRequest, String>> {
    let limit = LINE_BYTES_MAX.min(memory::claimed_bytes_max() / REQUEST_COPIES);
    let mut line = Vec::new();
    let mut refusal = None;
    while !line.ends_with(b"\n") {
        if refusal.is_some() {
            line = Vec::new();
        }
        if (&mut from)
            .take(READ_BYTES)
            .read_until(b'\n', &mut line)
            .await?
            == 0
        {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let len = line.len() as u64;
        if len > limit {
            refusal =
                Some("the push has too many refs for this node; push them in parts".to_owned());
        } else if refusal.is_none()
            && let Err(shortage) = claim.grow_to(len * REQUEST_COPIES)
        {
            refusal = Some(format!("{shortage}: {}", MemoryShortage::HINT));
        }
    }
    match refusal {
        Some(why) => Ok(Err(why)),
        None => Ok(Ok(serde_json::from_slice(&line)?)),
    }
}

/// Handles a hook request. An error rejects the whole push.
async fn handle_request(
    request: HookRequest,
    host: &dyn GitHost,
    sessions: &PushSessions,
) -> Result<HookReply, String> {
    let gone = || "this push is no longer running".to_owned();
    let push = sessions.find(&request.push).ok_or_else(gone)?;
    let updates = request.updates.into_iter().map(parse_update);
    let updates = updates.collect::<Result<Vec<_>, _>>()?;
    let grant = host.access(&push.token);
    let grant = grant.ok_or("the token expired or was revoked during the push")?;
    let objects = push.repo.join("objects");
    if request.hook == HookKind::PreReceive {
        sessions.set_ref_count(&request.push, updates.len());
        let quarantine = request.quarantine.map(|name| objects.join(name));
        host.precheck_push(&push.volume, &grant, &updates, quarantine.as_deref())
            .await?;
        return Ok(HookReply::default());
    }
    if request.atomic && push.ref_count != Some(updates.len()) {
        // git omits refs rejected by git's checks, but still runs the hook for the remaining refs.
        return Err("another ref of this atomic push was refused".to_owned());
    }
    sync_packs(objects).await?;
    tracing::info!(
        volume = %push.volume, by = grant.name, refs = updates.len(), atomic = request.atomic,
        options = ?request.options, "push"
    );
    let asked = updates.len();
    let PushOutcome {
        mut verdicts,
        warnings,
    } = host
        .push(&push.volume, &grant, updates, request.atomic)
        .await;
    if verdicts.len() != asked {
        let got = verdicts.len();
        tracing::error!(
            asked,
            got,
            "the host returned the wrong number of ref results"
        );
        let missing = "the node returned no result for this ref".to_owned();
        verdicts.resize(asked, Err(missing));
    }
    Ok(HookReply {
        refused: None,
        verdicts: verdicts.into_iter().map(Result::err).collect(),
        warnings,
    })
}

fn parse_update(update: HookRefUpdate) -> Result<RequestedRefUpdate, String> {
    let HookRefUpdate { old, new, name } = update;
    let id = |hex: String| {
        Oid::from_hex(hex.as_bytes())
            .map(|id| (!id.is_null()).then_some(id))
            .map_err(|_| format!("{hex} is not the id of an object"))
    };
    let old = id(old)?;
    let new = id(new)?;
    Ok(RequestedRefUpdate { name, old, new })
}

/// Syncs the object directories. git syncs only the pack files.
async fn sync_packs(objects: PathBuf) -> Result<(), String> {
    let sync = move || {
        File::open(objects.join("pack"))?.sync_all()?;
        File::open(&objects)?.sync_all()
    };
    let done = tasks::spawn_blocking(sync).await;
    done.map_err(io::Error::other)
        .flatten()
        .map_err(|e| format!("the pushed objects could not be made durable: {e}"))
}
