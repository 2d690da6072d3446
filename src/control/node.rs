//! The control API, implemented by the daemon and called by the control server.

use std::path::PathBuf;

use async_trait::async_trait;

use super::failure::Answer;
use super::flow::Flow;
use super::readiness::Ready;
use super::wire::{
    AddTo, Added, Attach, Changed, Checkout, Conflicts, ConflictsOf, DefaultBranchRequest, DiffOf,
    Differing, Gathered, Invite, LogEntry, LogOf, Member, Merges, MergesOf, Object, ObjectOf,
    PathOf, PinOf, Pinned, ResolveOf, RestoreOf, Scrubbed, Status, Tagged, TagsOf, UrlOf,
    VolumeSummary, Whereabouts,
};

/// The operations offered to commands. Calls from several connections may run concurrently.
#[async_trait]
pub trait Node: Send + Sync + 'static {
    /// Returns the node's status without waiting for running work.
    async fn status(&self) -> Answer<Status>;
    /// Mounts an additional folder and waits until the mount responds.
    async fn attach(&self, what: Attach) -> Answer<Ready>;
    /// Unmounts a folder and waits for completion.
    async fn detach(&self, dir: PathBuf) -> Answer<()>;
    /// Issues a ticket. Returns the ticket line, or only the token.
    async fn invite(&self, what: Invite) -> Answer<String>;
    /// Returns a git URL containing a token.
    async fn url(&self, what: UrlOf) -> Answer<String>;
    /// Lists members and pending joiners.
    async fn members(&self) -> Answer<Vec<Member>>;
    /// Admits and returns the pending node with the pairing code.
    async fn admit(&self, code: String) -> Answer<Member>;
    /// Connects to the members that these `--join` values name; returns notes for the user.
    async fn reconnect(&self, join: Vec<String>) -> Answer<Vec<String>>;
    /// Leaves the cell once peers hold the local data. `force` skips the wait.
    async fn leave(&self, force: bool) -> Answer<()>;
    /// Removes a node from the cell and returns the node's entry.
    async fn forget(&self, node: String) -> Answer<Member>;
    /// Lists commits, newest first.
    async fn log(&self, what: LogOf) -> Answer<Vec<LogEntry>>;
    /// Lists conflict copies.
    async fn conflicts(&self, what: ConflictsOf) -> Answer<Conflicts>;
    /// Resolves a conflict.
    async fn resolve(&self, what: ResolveOf) -> Answer<Changed>;
    /// Writes the versions of a conflict to files.
    async fn checkout(&self, what: PathOf) -> Answer<Checkout>;
    /// Lists automatic merges, newest first.
    async fn merges(&self, what: MergesOf) -> Answer<Merges>;
    /// Exports the files differing between two states of a path.
    async fn diff(&self, what: DiffOf) -> Answer<Differing>;
    /// Restores an earlier state of a path.
    async fn restore(&self, what: RestoreOf) -> Answer<Changed>;
    /// Stores content and waits until the content is durable.
    async fn add(&self, what: AddTo, bytes: &mut dyn Flow) -> Answer<Added>;
    /// Looks up content by id. Returns the length and a stream.
    async fn get(&self, what: ObjectOf) -> Answer<(u64, Box<dyn Flow>)>;
    /// Returns the metadata of stored content.
    async fn object(&self, what: ObjectOf) -> Answer<Object>;
    /// Lists the large files at a path and the nodes holding the files.
    async fn whereabouts(&self, what: PathOf) -> Answer<Whereabouts>;
    /// Sets or removes a path's pin rule, and drops the copies of excluded files.
    async fn pin(&self, what: PinOf) -> Answer<Pinned>;
    /// Optionally sets the node's tags, and lists the members' tags.
    async fn tags(&self, what: TagsOf) -> Answer<Vec<Tagged>>;
    /// Compacts the volumes' repositories and waits for completion.
    async fn gc(&self) -> Answer<Vec<Gathered>>;
    /// Lists the volumes.
    async fn volumes(&self) -> Answer<Vec<VolumeSummary>>;
    /// Shows or changes the default branch of a volume.
    async fn default_branch(&self, request: DefaultBranchRequest) -> Answer<VolumeSummary>;
    /// Verifies the stored large-file content and refetches damaged chunks.
    async fn scrub(&self) -> Answer<Vec<Scrubbed>>;
    /// Starts a restart as `program`, keeping the mounts. Returns before the `exec`.
    async fn restart(&self, program: PathBuf) -> Answer<()>;
    /// Starts a clean shutdown and returns immediately.
    async fn shutdown(&self) -> Answer<()>;
}
