//! Asks the running node of a state directory to commit its writes, and for missing content.
//!
//! Each request has its own connection, because the node closes idle ones. Threads: one, and a
//! short-lived thread for the first request.

use std::cell::Cell;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use cellfs_base::cid::Cid;
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_cell::objects::commands::{
    ChunkReadCommand, GetCommand, ObjectQuery, StatObjectCommand,
};
use cellfs_cell::volumes::awaited::RECEIPT_WAIT;
use cellfs_cell::volumes::commands::{DefaultBranchCommand, PathRequest};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_replication::levels::commands::SyncCommand;
use cellfs_storage::chunk::ChunkId;
use cellfs_storage::chunk::manifest::PositionedChunk;
use data_encoding::BASE64;

/// A node that is silent for this long counts as hung, and the extraction goes on without it.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(600);
const RECEIPT_POLL: Duration = Duration::from_millis(100);

/// A node that has answered, and the volume to extract.
#[derive(Debug)]
pub(super) struct RunningNodeLink {
    state: PathBuf,
    pub(super) volume: VolumeName,
    was_incomplete: bool,
    has_failed_to_fetch: Cell<bool>,
    has_gone_silent: Cell<bool>,
}

impl RunningNodeLink {
    /// Returns `None` if no node runs. Fails if a node runs but is of no use for the volume.
    pub(super) fn connect(state: &Path, volume: Option<VolumeName>) -> CommandResult<Option<Self>> {
        let (sender, answer) = mpsc::sync_channel(1);
        let dir = state.to_owned();
        let branch = None;
        let ask = move || {
            let client = ControlClient::try_connect(&dir)?;
            let request = DefaultBranchCommand { volume, branch };
            client.map(|mut client| client.call(&request)).transpose()
        };
        std::thread::spawn(move || drop(sender.send(ask())));
        let answer = answer.recv_timeout(FIRST_ANSWER_TIMEOUT);
        let Some(summary) = answer.map_err(|_| CommandError::failed("it does not answer"))?? else {
            return Ok(None);
        };
        Ok(Some(Self {
            state: state.to_owned(),
            volume: summary.name.parse().map_err(CommandError::failed)?,
            was_incomplete: summary.incomplete,
            has_failed_to_fetch: Cell::new(false),
            has_gone_silent: Cell::new(false),
        }))
    }

    fn ask<T>(&self, ask: impl FnOnce(&mut ControlClient) -> CommandResult<T>) -> CommandResult<T> {
        if self.has_gone_silent.get() {
            return Err(CommandError::failed("the node has stopped answering"));
        }
        let answer = ask(&mut ControlClient::connect(&self.state)?);
        let is_silent = |error: &CommandError| error.code == CommandExitCode::Unreachable;
        self.has_gone_silent
            .set(answer.as_ref().is_err_and(is_silent));
        answer
    }

    /// Waits briefly until the node has received the volume, and returns whether it has.
    pub(super) fn await_receipt(&self) -> CommandResult<bool> {
        let request = DefaultBranchCommand {
            volume: Some(self.volume.clone()),
            branch: None,
        };
        let deadline = Instant::now() + RECEIPT_WAIT;
        let mut is_incomplete = self.was_incomplete;
        while is_incomplete && Instant::now() < deadline {
            std::thread::sleep(RECEIPT_POLL);
            is_incomplete = self.ask(|client| client.call(&request))?.incomplete;
        }
        Ok(!is_incomplete)
    }

    /// Returns whether the node has committed all writes so far.
    pub(super) fn commit_writes(&self) -> bool {
        let request = SyncCommand {
            of: PathRequest {
                volume: Some(self.volume.clone()),
                path: VolumePath::default(),
            },
            demand: ConsistencyDemand {
                level: ConsistencyLevel::Lazy,
                timeout: COMMIT_TIMEOUT,
            },
            spares_saves: true,
        };
        self.ask(|client| client.call_with_progress(&request, |_| ()))
            .is_ok()
    }

    /// Returns whether the node says that it stores all of some content.
    pub(super) fn has_all_of(&self, id: Cid) -> bool {
        let volume = Some(self.volume.clone());
        let command = StatObjectCommand(ObjectQuery { volume, id });
        let stat = self.ask(|client| client.call(&command));
        stat.is_ok_and(|stat| stat.length_here >= stat.length)
    }

    /// Streams content by id. The caller must verify the content.
    pub(super) fn get(&self, id: Cid, to: &mut dyn Write) -> CommandResult<()> {
        let volume = Some(self.volume.clone());
        let command = GetCommand(ObjectQuery { volume, id });
        self.ask(|client| client.download(&command, to).map(drop))
    }

    /// Returns a verified chunk of the large file with the manifest head `head`.
    pub(super) fn read_chunk(&self, head: Oid, place: &PositionedChunk) -> CommandResult<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() < place.chunk.len as usize {
            let request = ChunkReadCommand {
                volume: self.volume.clone(),
                manifest: head.to_string(),
                offset: place.at + bytes.len() as u64,
                waits_for_peers: !self.has_failed_to_fetch.get(),
            };
            let part = self
                .ask(|client| client.call(&request))
                .inspect_err(|_| self.has_failed_to_fetch.set(true))?;
            if part.is_empty() {
                break;
            }
            let part = BASE64.decode(part.as_bytes());
            bytes.extend(part.map_err(CommandError::failed)?);
        }
        if ChunkId::of(&bytes) == place.chunk.id {
            Ok(bytes)
        } else {
            Err(CommandError::failed("the node sent wrong content"))
        }
    }
}
