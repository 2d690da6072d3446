//! Tests of the seven steps and of forwarding, over a backend that records its calls.

use std::collections::VecDeque;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cellfs_base::cid::Cid;
use cellfs_base::id::NodeId;
use cellfs_base::listing::EntryDescription;
use cellfs_base::precondition::RequestConditions;
use cellfs_base::sync::lock;
use cellfs_cell::approval::WriteProposal;
use cellfs_replication::levels::counting::rank_owners;
use cellfs_replication::levels::reports::ReplicaReport;
use cellfs_volume::fs::by_path::{PathChange, PathEdit, PathRefusal, WriteAttributes};
use futures::TryStreamExt;
use futures::future::BoxFuture;
use tempfile::NamedTempFile;
use tokio::io::AsyncReadExt;

use super::link::{ForwardOutcome, ForwardedGrant, LeaderLink};
use super::operation::WrittenEntry;
use super::*;

const SENDER: NodeId = NodeId([1; 32]);
const LEADER: NodeId = NodeId([2; 32]);

type CallLog = Arc<Mutex<Vec<String>>>;

/// Knows the tokens `read`, `write` and `dir`, which may write below `dir`.
#[derive(Default)]
struct FakeBackend {
    log: CallLog,
    /// The call that fails.
    failing: &'static str,
    /// Whether the approval lasts until the tokens are revoked.
    revokes: bool,
    is_revoked: AtomicBool,
    distrusts_members: bool,
    is_behind: bool,
    hosts: Vec<NodeId>,
    /// The service of [`LEADER`], if that member is reachable.
    leader: Option<Arc<Files>>,
}

impl FakeBackend {
    fn note(&self, call: String) -> FilesResult<()> {
        let fails = call == self.failing;
        lock(&self.log).push(call);
        if fails { Err(refusal()) } else { Ok(()) }
    }
}

fn refusal() -> FilesError {
    PathRefusal::NotEmpty(path("x")).into()
}

/// Returns bytes that differ between all pieces.
fn pattern(len: u32) -> Bytes {
    (0..len).map(|at| (at % 251) as u8).collect()
}

fn describe(size: u64) -> EntryDescription {
    let kind = "file".into();
    let etag = "tag".to_owned();
    EntryDescription {
        kind,
        size,
        modified: 7,
        etag,
    }
}

impl FilesBackend for FakeBackend {
    fn list_volumes(&self) -> Vec<VolumeName> {
        vec![volume()]
    }

    fn authorize(&self, token: &str) -> Option<AccessGrant> {
        lock(&self.log).push("authorize".into());
        let (rights, below) = match token {
            _ if self.is_revoked.load(Ordering::SeqCst) => return None,
            "read" => (AccessRights::Read, ""),
            "write" => (AccessRights::Write, ""),
            "dir" => (AccessRights::Write, "dir"),
            _ => return None,
        };
        Some(AccessGrant {
            volume: Some(volume()),
            path: path(below),
            ..AccessGrant::unscoped(token, rights)
        })
    }

    fn may_write(&self, _: NodeId) -> bool {
        !self.distrusts_members
    }

    fn check_write(&self, _: ConsistencyLevel) -> FilesResult<()> {
        self.note("check write".into())
    }

    fn catch_up<'a>(
        &'a self,
        _: &'a VolumeName,
        subject: FilesSubject<'a>,
        _: ConsistencyDemand,
    ) -> BoxFuture<'a, FilesResult<ReplicaReport>> {
        Box::pin(async move {
            self.note(format!("catch up /{}", subject.scope()))?;
            Ok(ReplicaReport {
                reached: !self.is_behind,
                ..ReplicaReport::default()
            })
        })
    }

    fn check_conditions<'a>(
        &'a self,
        _: &'a VolumeName,
        _: &'a [PathChange],
    ) -> BoxFuture<'a, FilesResult<()>> {
        Box::pin(async move { self.note("conditions".into()) })
    }

    fn create_upload<'a>(&'a self, _: &'a VolumeName) -> BoxFuture<'a, FilesResult<NamedTempFile>> {
        Box::pin(async move { Ok(NamedTempFile::new()?) })
    }

    fn approve<'a>(
        &'a self,
        proposal: WriteProposal,
        body: Option<&'a ReceivedBody>,
    ) -> BoxFuture<'a, FilesResult<()>> {
        Box::pin(async move {
            self.is_revoked.store(self.revokes, Ordering::SeqCst);
            let path = proposal.path.unwrap_or_default();
            let size = body.map(ReceivedBody::size);
            self.note(format!("approve {} /{path} {size:?}", proposal.action))
        })
    }

    fn hosts(&self, _: &VolumeName) -> Vec<NodeId> {
        self.hosts.clone()
    }

    fn is_fit_to_lead(&self, _: &VolumeName) -> bool {
        !self.is_behind
    }

    fn catch_up_as_leader<'a>(
        &'a self,
        _: &'a VolumeName,
        _: FilesSubject<'a>,
        _: Duration,
    ) -> BoxFuture<'a, FilesResult<()>> {
        Box::pin(async move {
            if self.is_behind {
                Err(FilesError::LeaderBehind)
            } else {
                Ok(())
            }
        })
    }

    fn offer<'a>(
        &'a self,
        member: NodeId,
        grant: &'a ForwardedGrant,
    ) -> BoxFuture<'a, ForwardOutcome> {
        Box::pin(async move {
            lock(&self.log).push(format!("offer {}", member.0[0]));
            let (mut near, far) = tokio::io::duplex(64 << 10);
            match (member, self.leader.clone()) {
                (SENDER, _) => ForwardOutcome::LeadsHere,
                (_, None) => ForwardOutcome::Declined,
                (_, Some(leader)) => {
                    let grant = grant.clone();
                    let link = LeaderLink(Box::new(far));
                    tokio::spawn(async move { leader.lead(SENDER, grant, link).await });
                    match near.read_u8().await {
                        Ok(_) => ForwardOutcome::Accepted(LeaderLink(Box::new(near))),
                        Err(_) => ForwardOutcome::Declined,
                    }
                }
            }
        })
    }

    fn stat<'a>(
        &'a self,
        _: &'a AccessGrant,
        _: &'a VolumeName,
        path: VolumePath,
        _: Option<String>,
    ) -> BoxFuture<'a, FilesResult<PathStatus>> {
        Box::pin(async move {
            self.note(format!("stat /{path}"))?;
            Ok(PathStatus {
                description: describe(1),
                mode: 0o640,
                modified_ns: 7,
                owner: (Some(3), None),
                xattrs: vec![(b"user.\xff".to_vec(), vec![0])],
            })
        })
    }

    /// The name of a file is its length.
    fn read<'a>(
        &'a self,
        _: &'a AccessGrant,
        _: &'a VolumeName,
        target: ReadTarget,
    ) -> BoxFuture<'a, FilesResult<PathContents>> {
        Box::pin(async move {
            self.note("read".into())?;
            let len = target.subject().scope().to_string().parse().unwrap_or(0);
            Ok(PathContents::File {
                description: describe(len.into()),
                version: None,
                content: StoredContent::Buffered(pattern(len)),
            })
        })
    }

    fn locate<'a>(
        &'a self,
        _: &'a AccessGrant,
        _: &'a VolumeName,
        _: VolumePath,
    ) -> BoxFuture<'a, FilesResult<LocateReport>> {
        Box::pin(async move { self.note("locate".into()).map(|()| LocateReport::default()) })
    }

    /// The tag of an entry is the hash of its content.
    fn write<'a>(
        &'a self,
        grant: &'a AccessGrant,
        _: &'a FilesCall,
        _: WriteOperation,
        bodies: Vec<ReceivedBody>,
    ) -> BoxFuture<'a, FilesResult<WriteReceipt>> {
        Box::pin(async move {
            self.note(format!("write as {}", grant.name))?;
            let mut receipt = WriteReceipt::default();
            for body in bodies {
                let pieces: Vec<Bytes> = body.replay()?.try_collect().await?;
                receipt.entries.push(written(&pieces.concat()));
            }
            Ok(receipt)
        })
    }
}

fn written(content: &[u8]) -> WrittenEntry {
    WrittenEntry {
        is_created: true,
        etag: Some(blake3::hash(content).to_string()),
    }
}

struct FakeSource(VecDeque<Option<Bytes>>, CallLog);

impl UploadSource for FakeSource {
    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            let next = self.0.pop_front().ok_or(io::ErrorKind::TimedOut)?;
            lock(&self.1).extend(next.is_some().then(|| "receive".to_owned()));
            Ok(next)
        })
    }
}

struct TestService {
    files: Arc<Files>,
    log: CallLog,
}

impl TestService {
    fn new(backend: FakeBackend) -> Self {
        let log = backend.log.clone();
        let files = Arc::new(Files::with_backend(backend));
        files.begin_leading();
        Self { files, log }
    }

    /// Returns a service whose only host is `self`.
    fn sender(&self) -> Self {
        let hosts = vec![LEADER];
        let leader = Some(self.files.clone());
        Self::new(FakeBackend {
            hosts,
            leader,
            ..FakeBackend::default()
        })
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.log))
    }

    async fn write(
        &self,
        call: &mut FilesCall,
        operation: WriteOperation,
        contents: &[Bytes],
    ) -> FilesResult<Vec<WrittenEntry>> {
        let buffers = contents
            .iter()
            .flat_map(|content| [Some(content.clone()), None]);
        let mut source = FakeSource(buffers.collect(), self.log.clone());
        Ok(self
            .files
            .write(call, operation, &mut source)
            .await?
            .entries)
    }

    async fn put(&self, call: &mut FilesCall, at: &str) -> FilesResult<Vec<WrittenEntry>> {
        self.write(call, batch([put(at)]), &[pattern(3)]).await
    }

    async fn read(&self, call: &mut FilesCall, at: &str) -> FilesResult<StoredContent> {
        let target = ReadTarget::Path {
            path: path(at),
            at: None,
            page: Default::default(),
        };
        match self.files.read(call, target).await? {
            PathContents::File { content, .. } => Ok(content),
            PathContents::Directory(_) => panic!("the backend has only files"),
        }
    }
}

fn volume() -> VolumeName {
    "cell".parse().unwrap()
}

fn path(text: &str) -> VolumePath {
    VolumePath::new(text.as_bytes()).unwrap()
}

fn call(token: &str, level: &str) -> FilesCall {
    let level = level.parse().unwrap();
    let timeout = Duration::from_secs(90);
    let credentials = ClientCredentials::Token(token.into());
    FilesCall::new(credentials, volume(), ConsistencyDemand { level, timeout })
}

fn change(at: &str, edit: PathEdit) -> PathChange {
    PathChange {
        path: path(at),
        edit,
        conditions: RequestConditions::default(),
    }
}

fn put(at: &str) -> PathChange {
    change(at, PathEdit::Write(WriteAttributes::default()))
}

fn rename(from: &str, to: &str) -> PathChange {
    change(
        from,
        PathEdit::Transfer {
            to: path(to),
            is_copy: false,
            overwrites: true,
        },
    )
}

fn batch(changes: impl IntoIterator<Item = PathChange>) -> WriteOperation {
    WriteOperation::Paths(changes.into_iter().collect())
}

/// Returns a path that `owner` leads when both members are hosts.
fn led_by(owner: NodeId) -> String {
    let leads = |key: &String| rank_owners(&volume(), key.as_bytes(), vec![SENDER, LEADER])[0];
    (0..)
        .map(|n| format!("k{n}"))
        .find(|key| leads(key) == owner)
        .unwrap()
}

const STEPS: [&str; 8] = [
    "authorize",
    "check write",
    "catch up /a",
    "conditions",
    "receive",
    "approve put /a Some(3)",
    "authorize",
    "write as write",
];

#[tokio::test]
async fn a_write_takes_the_steps_in_order_and_stops_at_the_first_refusal() {
    let service = TestService::new(FakeBackend::default());
    let done = service.put(&mut call("write", "quorum"), "a").await;
    assert_eq!(done, Ok(vec![written(&pattern(3))]));
    assert_eq!(service.calls(), STEPS);
    for step in [1, 2, 3, 5, 7] {
        let service = TestService::new(FakeBackend {
            failing: STEPS[step],
            ..Default::default()
        });
        assert_eq!(
            service.put(&mut call("write", "quorum"), "a").await,
            Err(refusal())
        );
        assert_eq!(service.calls(), STEPS[..=step]);
    }
}

#[tokio::test]
async fn nothing_is_looked_up_for_a_client_without_access() {
    let service = TestService::new(FakeBackend::default());
    let outside = Some(FilesError::OutOfScope(Some(volume()), path("dir")));
    let files = &service.files;
    let dir = &mut call("dir", "all");
    let id = Cid::File([0; 32]);
    assert_eq!(service.read(dir, "a").await.err(), outside);
    assert_eq!(files.stat(dir, path("dirt"), None).await.err(), outside);
    assert_eq!(files.locate(dir, path("")).await.err(), outside);
    assert_eq!(files.read(dir, ReadTarget::Object(id)).await.err(), outside);
    assert_eq!(
        files
            .read(dir, ReadTarget::Objects(Default::default()))
            .await
            .err(),
        outside
    );
    for operation in [
        batch([put("dir/a"), put("b")]),
        batch([put("dir/a"), rename("dir/b", "c")]),
        batch([rename("b", "dir/c")]),
        WriteOperation::StoreObject(None),
        WriteOperation::DeleteObject(id),
    ] {
        assert_eq!(service.write(dir, operation, &[]).await.err(), outside);
    }
    dir.volume = "other".parse().unwrap();
    assert_eq!(service.put(dir, "dir/a").await.err(), outside);
    assert_eq!(
        service.write(dir, batch([]), &[]).await,
        Err(FilesError::BatchLength)
    );
    let read_only = service.put(&mut call("read", "all"), "a").await;
    assert!(matches!(read_only, Err(FilesError::ReadOnlyToken(_))));
    let stranger = &mut call("guess", "all");
    assert_eq!(
        service.read(stranger, "a").await.err(),
        Some(FilesError::InvalidToken)
    );
    stranger.credentials = ClientCredentials::Missing;
    assert_eq!(service.put(stranger, "a").await, Err(FilesError::NoToken));
    assert!(service.calls().iter().all(|call| call == "authorize"));
}

#[tokio::test]
async fn a_token_that_is_revoked_during_a_write_writes_nothing() {
    let hosts = vec![LEADER];
    for (level, operation) in [
        ("lazy", batch([put("a")])),
        ("leader", WriteOperation::StoreObject(None)),
    ] {
        let backend = FakeBackend {
            revokes: true,
            hosts: hosts.clone(),
            ..Default::default()
        };
        let service = TestService::new(backend);
        let done = service
            .write(&mut call("write", level), operation, &[pattern(3)])
            .await;
        assert_eq!(done, Err(FilesError::InvalidToken));
        assert_eq!(service.calls().last().unwrap(), "authorize");
    }
}

#[tokio::test]
async fn too_few_answers_stop_a_read_but_not_a_write() {
    let service = TestService::new(FakeBackend {
        is_behind: true,
        ..Default::default()
    });
    let quorum = &mut call("write", "quorum");
    let read = service.read(quorum, "a").await;
    assert!(matches!(read, Err(FilesError::TooFewAnswers(_))) && quorum.consulted.is_some());
    assert_eq!(service.calls(), ["authorize", "catch up /a"]);
    assert!(service.read(&mut call("read", "lazy"), "a").await.is_ok());
    assert_eq!(service.calls(), ["authorize", "read"]);
    assert!(service.put(quorum, "a").await.is_ok());
}

#[tokio::test]
async fn every_change_of_a_batch_needs_approval() {
    let changes = || batch([put("a"), rename("b", "c"), put("d")]);
    let contents = [pattern(300_000), pattern(2)];
    let service = TestService::new(FakeBackend::default());
    let done = service
        .write(&mut call("write", "all"), changes(), &contents)
        .await;
    assert_eq!(
        done.unwrap(),
        [written(&contents[0]), written(b""), written(&contents[1])]
    );
    let calls = service.calls();
    let approvals = [
        "approve put /a Some(300000)",
        "approve rename /b None",
        "approve put /d Some(2)",
    ];
    assert_eq!(calls[2], "catch up /");
    assert_eq!(calls[6..9], approvals);
    let service = TestService::new(FakeBackend {
        failing: approvals[2],
        ..Default::default()
    });
    let done = service
        .write(&mut call("write", "all"), changes(), &contents)
        .await;
    assert_eq!(done, Err(refusal()));
    assert_eq!(service.calls().last().unwrap(), approvals[2]);
}

#[tokio::test]
async fn uploads_and_batches_are_bounded() {
    let service = TestService::new(FakeBackend::default());
    let lazy = &mut call("write", "lazy");
    let stalled = service.write(lazy, batch([put("a")]), &[]).await;
    assert_eq!(stalled, Err(FilesError::UploadStalled));
    let long = batch((0..=BATCH_CHANGES_MAX).map(|_| put("a")));
    assert_eq!(
        service.write(lazy, long, &[]).await,
        Err(FilesError::BatchLength)
    );
    let contents = vec![Bytes::from(vec![0; 128 << 10]); 2049];
    let heavy = service.write(lazy, batch(contents.iter().map(|_| put("a"))), &contents);
    assert_eq!(heavy.await, Err(FilesError::BatchTooLarge));
    let _taken = service.files.upload_slots.try_acquire_many(64).unwrap();
    let refused = service
        .write(lazy, batch([put("a")]), &[pattern(200_000)])
        .await;
    assert_eq!(refused, Err(FilesError::TooManyUploads));
    assert!(
        service.put(lazy, "a").await.is_ok(),
        "a short upload needs no slot"
    );
}

#[tokio::test]
async fn a_write_goes_to_the_leader_last_and_the_leader_checks_again() {
    // The leader would forward to its other host if it forwarded at all.
    let leader = TestService::new(FakeBackend {
        hosts: vec![NodeId([3; 32])],
        ..Default::default()
    });
    let sender = leader.sender();
    let call = &mut call("dir", "leader");
    sender.put(call, "dir/a").await.unwrap();
    assert_eq!(call.leader, Some(LEADER));
    let approval = "approve put /dir/a Some(3)";
    assert_eq!(
        sender.calls(),
        [
            "authorize",
            "check write",
            "receive",
            approval,
            "authorize",
            "offer 2"
        ]
    );
    assert_eq!(
        leader.calls(),
        ["check write", "check write", approval, "write as dir"]
    );
    let contents = [pattern(1_000_000), pattern(0), pattern(5)];
    let changes = batch([
        put("dir/a"),
        put("dir/b"),
        rename("dir/c", "dir/d"),
        put("dir/e"),
    ]);
    let done = sender.write(call, changes, &contents).await.unwrap();
    assert_eq!(done, [0, 1, 1, 2].map(|at| written(&contents[at])));
}

#[tokio::test]
async fn the_leader_answers_reads_and_its_errors_keep_their_type() {
    let leader = TestService::new(FakeBackend {
        failing: "stat /gone",
        ..Default::default()
    });
    let sender = leader.sender();
    let call = &mut call("read", "leader");
    assert_eq!(
        sender.files.stat(call, path("gone"), None).await,
        Err(refusal())
    );
    assert_eq!(call.leader, Some(LEADER));
    let status = sender.files.stat(call, path("a"), None).await.unwrap();
    assert_eq!(Ok(status), leader.files.stat(call, path("a"), None).await);
    let short = sender.read(call, "1000").await;
    assert!(matches!(short, Ok(StoredContent::Buffered(bytes)) if bytes == pattern(1000)));
    let Ok(StoredContent::Streamed(mut reader)) = sender.read(call, "5000000").await else {
        panic!("long content stays on the leader");
    };
    let read = tokio::task::spawn_blocking(move || {
        let expected = pattern(5_000_000);
        // A probe, the whole content, a jump back, and a jump out of the bytes that are read ahead.
        for (mut at, end) in [
            (7, 8),
            (0, 5_000_000),
            (100, 900_000),
            (4_999_990, 5_000_000),
        ] {
            while at < end {
                let piece = reader.read(at as u64, (end - at).min(512 << 10)).unwrap();
                assert!(!piece.is_empty() && piece == expected[at..at + piece.len()]);
                at += piece.len();
            }
        }
    });
    read.await.unwrap();
    assert!(!sender.calls().iter().any(|call| call == "read"));
}

#[tokio::test]
async fn a_read_only_member_cannot_vouch_for_a_write() {
    let leader = TestService::new(FakeBackend {
        distrusts_members: true,
        ..Default::default()
    });
    // The leader refuses while the sender is still sending.
    let sender = leader.sender();
    let contents = [pattern(1_000_000)];
    let done = sender
        .write(&mut call("write", "leader"), batch([put("a")]), &contents)
        .await;
    assert!(
        matches!(done, Err(FilesError::ReadOnlyToken(_))),
        "{done:?}"
    );
}

#[tokio::test]
async fn the_next_owner_leads_if_the_first_takes_no_writes() {
    let leaving = TestService::new(FakeBackend {
        failing: "check write",
        ..Default::default()
    });
    let hosts = vec![SENDER, LEADER];
    let leader = Some(leaving.files);
    let sender = TestService::new(FakeBackend {
        hosts,
        leader,
        ..Default::default()
    });
    let call = &mut call("write", "leader");
    sender.put(call, &led_by(LEADER)).await.unwrap();
    assert_eq!(
        sender.calls()[5..],
        ["offer 2", "offer 1", "write as write"]
    );
    assert_eq!(call.leader, None);
    let mixed = batch([SENDER, LEADER].map(|leader| rename(&led_by(leader), "x")));
    assert!(sender.write(call, mixed, &[]).await.is_ok());
}

#[tokio::test]
async fn a_node_that_is_behind_neither_accepts_the_lead_nor_answers_from_its_own_state() {
    let behind = TestService::new(FakeBackend {
        is_behind: true,
        ..Default::default()
    });
    let call = &mut call("read", "leader");
    let status = behind.files.stat(call, path("a"), None).await;
    assert_eq!(status, Err(FilesError::LeaderBehind));
    let sender = behind.sender();
    assert!(sender.files.stat(call, path("a"), None).await.is_ok());
    assert_eq!(call.leader, None);
}
