//! The `cellfs` CLI with a fake node, run by re-executing the test binary.

use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cellfs::base::cid::Cid;
use cellfs::base::config::NodeOptions;
use cellfs::base::path::VolumePath;
use cellfs::control::byte_stream::ByteStream;
use cellfs::control::failure::{CommandError, CommandResult};
use cellfs::control::lock::StateLock;
use cellfs::control::node::{ControlApi, SyncObserver};
use cellfs::control::readiness::{ReadinessReporter, ReadyInfo};
use cellfs::control::server::ControlServer;
use cellfs::control::wire::{
    AddMirrorRequest, AddRequest, AddResponse, AttachRequest, ChangeReport, ConflictCheckout,
    ConflictPage, ConflictReport, ConflictsRequest, DefaultBranchRequest, DeferredDrop, DiffExport,
    DiffRequest, EventPage, EventQuery, FileHolder, FilePlacement, GossipRequest, HeadStatus,
    HealthReport, IgnoreReport, IgnoreRequest, InviteRequest, LocateReport, LogEntry, LogRequest,
    MemberEntry, MemberTags, MergesRequest, MergesResponse, MirrorChange, MountStatus, NodeStatus,
    ObjectQuery, ObjectStat, PathRequest, PinReport, PinRequest, PlacementReport, PurgeReport,
    PurgeRequest, ReadOnlyTicket, ReplicaReport, RepoSizeReport, ReportedMerge, ReportedMergeSide,
    ResolveRequest, RestoreRequest, RetentionReport, RetentionRequest, SecretText, SyncRequest,
    TagsRequest, TokenRequest, TokenResponse, TrafficReport, TrafficRequest, UrlRequest,
    VersionReport, VolumeGcReport, VolumeScrubReport, VolumeStatus, VolumeSummary,
};
use sha2::Digest;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// The text printed by the test harness before the program's output.
pub(crate) const HARNESS_PREFIX: &str = "\nrunning 1 test\ntest cli::fake::program ... ";
/// The environment variable that selects a failure mode of the fake node.
pub(crate) const ENV_KIND: &str = "CELLFS_FAKE";
const ENV_ARGS: &str = "CELLFS_FAKE_ARGS";
const ARG_SEPARATOR: &str = "\u{1f}";

/// Returns a command that runs the CLI with the given arguments.
pub(crate) fn cellfs(args: &[&str]) -> Command {
    let mut c = Command::new(std::env::current_exe().expect("a test program"));
    c.args(["--exact", "cli::fake::program", "--ignored", "--nocapture"])
        .args(["--test-threads", "1"])
        .env(ENV_ARGS, [&["cellfs"], args].concat().join(ARG_SEPARATOR));
    c
}

#[test]
#[ignore = "the program that other tests run"]
fn program() {
    let Ok(args) = std::env::var(ENV_ARGS) else {
        return;
    };
    let code = cellfs::interfaces::cli::main_with(
        args.split(ARG_SEPARATOR).map(Into::into),
        &node,
        &|args| {
            let words: Vec<&str> = args.iter().filter_map(|a| a.to_str()).collect();
            Ok(cellfs(&words))
        },
    );
    std::process::exit(code.number().into());
}

fn node(options: NodeOptions, readiness: ReadinessReporter) -> CommandResult<()> {
    let lock = StateLock::acquire(&options.state)?;
    match std::env::var(ENV_KIND).as_deref() {
        Ok("refuse") => {
            return Err(CommandError::refused("the ticket has expired")
                .hint("ask for another: cellfs invite"));
        }
        Ok("die") => std::process::exit(70),
        Ok("panic") => panic!("as told"),
        Ok("quit") => return Ok(()),
        Ok("slow") => std::thread::sleep(Duration::from_secs(60)),
        Ok("pair") => readiness.confirm("QX-77")?,
        _ => {}
    }
    let runtime = tokio::runtime::Runtime::new().map_err(CommandError::bug)?;
    runtime.block_on(async {
        let server = ControlServer::bind(&lock).map_err(CommandError::failed)?;
        let stop = CancellationToken::new();
        let fake = FakeNode {
            options: options.clone(),
            mounts: Mutex::default(),
            stop: stop.clone(),
        };
        if let Some(dir) = &options.dir {
            fake.mount(dir, options.volume.as_str(), options.read_only);
        }
        readiness.ready(fake.ready_info(options.dir.clone()));
        let mut term = signal(SignalKind::terminate()).map_err(CommandError::bug)?;
        let served = server.run(Arc::new(fake), stop.clone());
        tokio::select! {
            _ = term.recv() => {}
            () = served => {}
        }
        Ok(())
    })
}

/// Streams `abc` for any file id. For a git object id, fails after the `a`.
struct FakeContent(Cid, u8);

#[async_trait]
impl ByteStream for FakeContent {
    async fn next(&mut self) -> CommandResult<Option<Bytes>> {
        self.1 += 1;
        match (self.1, self.0) {
            (1, _) => Ok(Some(Bytes::from_static(b"a"))),
            (2, Cid::Git(_)) => Err(CommandError::failed("the rest is gone").hint("ask again")),
            (2, _) => Ok(Some(Bytes::from_static(b"bc"))),
            _ => Ok(None),
        }
    }
}

struct FakeNode {
    options: NodeOptions,
    mounts: Mutex<Vec<MountStatus>>,
    stop: CancellationToken,
}

impl FakeNode {
    fn mount(&self, dir: &std::path::Path, volume: &str, read_only: bool) {
        self.mounts.lock().expect("lock").push(MountStatus {
            dir: dir.to_owned(),
            volume: volume.to_owned(),
            read_only,
        });
    }

    fn ready_info(&self, dir: Option<PathBuf>) -> ReadyInfo {
        ReadyInfo {
            node: "abc123".to_owned(),
            join: Some("TICKET-1-86400".to_owned()),
            url: Some(self.git("read", "cell")),
            dir,
        }
    }

    fn git(&self, token: &str, volume: &str) -> String {
        format!("http://cell:{token}@{}/{volume}.git", self.options.listen)
    }

    fn other(state: &str) -> MemberEntry {
        MemberEntry {
            node: "def456".to_owned(),
            name: "n2".to_owned(),
            state: state.to_owned(),
            code: (state == "pending").then(|| "AB-12".to_owned()),
            ..MemberEntry::default()
        }
    }
}

#[async_trait]
impl ControlApi for FakeNode {
    async fn status(&self) -> CommandResult<NodeStatus> {
        Ok(NodeStatus {
            node: "abc123".to_owned(),
            pid: std::process::id(),
            version: "0.1.0".to_owned(),
            name: self.options.name.clone(),
            listen: self.options.listen.to_string(),
            mounts: self.mounts.lock().expect("lock").clone(),
            volumes: vec![VolumeStatus {
                name: "cell".to_owned(),
                heads: vec![HeadStatus::default()],
                journal: "ok".to_owned(),
                ..VolumeStatus::default()
            }],
            ..NodeStatus::default()
        })
    }

    async fn attach(&self, what: AttachRequest) -> CommandResult<ReadyInfo> {
        let volume = what.volume.map_or_else(|| "cell".to_owned(), String::from);
        self.mount(&what.dir, &volume, what.read_only);
        Ok(self.ready_info(Some(what.dir)))
    }

    async fn detach(&self, dir: PathBuf) -> CommandResult<()> {
        let mut mounts = self.mounts.lock().expect("lock");
        let before = mounts.len();
        mounts.retain(|m| m.dir != dir);
        if mounts.len() < before {
            return Ok(());
        }
        Err(CommandError::failed(format!(
            "nothing is mounted on {}",
            dir.display()
        )))
    }

    async fn invite(&self, what: InviteRequest) -> CommandResult<String> {
        Ok(format!("TICKET-{}-{}", what.uses, what.expires_s))
    }

    async fn invite_read_only(&self, _: InviteRequest) -> CommandResult<ReadOnlyTicket> {
        Ok(ReadOnlyTicket::default())
    }

    async fn token(&self, _: TokenRequest) -> CommandResult<TokenResponse> {
        Ok(TokenResponse::default())
    }

    async fn url(&self, what: UrlRequest) -> CommandResult<String> {
        let volume = what.volume.map_or_else(|| "cell".to_owned(), String::from);
        let url = self.git(if what.write { "write" } else { "read" }, &volume);
        Ok(match what.host {
            Some(host) => url.replace(&self.options.listen.to_string(), &host),
            None => url,
        })
    }

    async fn members(&self) -> CommandResult<Vec<MemberEntry>> {
        Ok(vec![Self::other("pending")])
    }

    async fn admit(&self, code: String) -> CommandResult<MemberEntry> {
        if code == "AB-12" {
            return Ok(Self::other("member"));
        }
        Err(CommandError::refused(format!("no node shows {code}")))
    }

    async fn reconnect(&self, _join: Vec<String>) -> CommandResult<Vec<String>> {
        Ok(Vec::new())
    }

    async fn leave(&self, _force: bool) -> CommandResult<()> {
        Ok(())
    }

    async fn forget(&self, _: String) -> CommandResult<MemberEntry> {
        Ok(Self::other("forgotten"))
    }

    async fn log(&self, what: LogRequest) -> CommandResult<Vec<LogEntry>> {
        let volume = what.volume.map_or_else(String::new, String::from);
        let path = what.path.unwrap_or_default();
        Ok(vec![LogEntry {
            time: 1_795_247_703,
            summary: format!("{volume} {path} {}", what.limit),
            ..LogEntry::default()
        }])
    }

    async fn conflicts(&self, what: ConflictsRequest) -> CommandResult<ConflictPage> {
        let one = ConflictReport {
            path: VolumePath::new(b"a").expect("a path"),
            copies: vec![VersionReport::default()],
            ..ConflictReport::default()
        };
        // Return two pages, which the CLI must combine.
        Ok(ConflictPage {
            conflicts: if what.skip < 2 { vec![one] } else { Vec::new() },
            total: 2,
            warnings: Vec::new(),
        })
    }

    async fn resolve(&self, what: ResolveRequest) -> CommandResult<ChangeReport> {
        Err(
            CommandError::failed(format!("{:?} for {:?}", what.take, what.of))
                .hint("cellfs conflicts"),
        )
    }

    async fn checkout(&self, _: PathRequest) -> CommandResult<ConflictCheckout> {
        Err(CommandError::failed("no versions"))
    }

    async fn merges(&self, what: MergesRequest) -> CommandResult<MergesResponse> {
        let merge = ReportedMerge {
            what: format!("text {}", what.limit),
            sides: vec![ReportedMergeSide::default()],
            ..ReportedMerge::default()
        };
        Ok(MergesResponse {
            merges: vec![merge],
            complete: false,
        })
    }

    async fn diff(&self, what: DiffRequest) -> CommandResult<DiffExport> {
        Err(CommandError::failed(format!(
            "{} {} {}",
            what.a, what.b, what.of.path
        )))
    }

    async fn restore(&self, what: RestoreRequest) -> CommandResult<ChangeReport> {
        Ok(ChangeReport {
            path: what.of.path,
            commit: Some(what.at),
            ..ChangeReport::default()
        })
    }

    async fn add(
        &self,
        what: AddRequest,
        bytes: &mut dyn ByteStream,
    ) -> CommandResult<AddResponse> {
        if what.volume.is_some() {
            return Err(CommandError::failed("there is no such volume here").hint("cellfs status"));
        }
        let mut hash = sha2::Sha256::new();
        let mut length = 0;
        while let Some(b) = bytes.next().await? {
            length += b.len() as u64;
            if b.starts_with(b"bad") {
                return Err(CommandError::failed("the disk of the node is full"));
            }
            hash.update(&b);
        }
        let id = Cid::File(hash.finalize().into());
        Ok(AddResponse { id, length })
    }

    async fn get(&self, what: ObjectQuery) -> CommandResult<(u64, Box<dyn ByteStream>)> {
        Ok((3, Box::new(FakeContent(what.id, 0))))
    }

    async fn chunk(&self, _: cellfs::control::wire::ChunkReadRequest) -> CommandResult<String> {
        Err(CommandError::failed("this node has no large files"))
    }

    async fn object(&self, what: ObjectQuery) -> CommandResult<ObjectStat> {
        Ok(ObjectStat {
            id: what.id,
            kind: "file".to_owned(),
            length: 300,
            length_here: 100,
            pieces: Some(3),
            pieces_here: Some(1),
        })
    }

    async fn sync(&self, _: SyncRequest, _: &SyncObserver) -> CommandResult<ReplicaReport> {
        Err(CommandError::failed("the fake node has no peers"))
    }

    async fn locate(&self, _: PathRequest) -> CommandResult<LocateReport> {
        Err(CommandError::failed("the fake node has no peers"))
    }

    async fn whereabouts(&self, what: PathRequest) -> CommandResult<PlacementReport> {
        let holder = |name: &str, bytes, keeps| FileHolder {
            node: name.repeat(64),
            name: name.to_owned(),
            bytes,
            keeps,
        };
        Ok(PlacementReport {
            local: None,
            files: vec![FilePlacement {
                path: what.path,
                id: Cid::File([7; 32]),
                length: 20_000_000,
                kept: false,
                because: "--keep pinned".to_owned(),
                coming: Some("content is fetched when it is read".to_owned()),
                nodes: vec![holder("a", 5_000_000, false), holder("b", 20_000_000, true)],
                placement: None,
            }],
            more: 2,
            silent: vec!["c".to_owned()],
        })
    }

    async fn placement(
        &self,
        _: cellfs::control::wire::PlacementRequest,
    ) -> CommandResult<serde_json::Value> {
        Ok(serde_json::json!(
            cellfs::control::wire::LayoutReport::default()
        ))
    }

    async fn pin(&self, what: PinRequest) -> CommandResult<PinReport> {
        let stays = match what.kept {
            Some(false) => vec![DeferredDrop {
                path: what.path,
                why: "0 other nodes have promised to keep a copy; 1 must".to_owned(),
            }],
            _ => Vec::new(),
        };
        Ok(PinReport {
            files: 1,
            bytes: 20_000_000,
            bytes_here: 5_000_000,
            stays,
            stays_more: 0,
        })
    }

    async fn tags(&self, what: TagsRequest) -> CommandResult<Vec<MemberTags>> {
        Ok(vec![MemberTags {
            node: "a".repeat(64),
            name: "n".to_owned(),
            us: true,
            keeps: "tagged".to_owned(),
            tags: what.set.unwrap_or_default(),
        }])
    }

    async fn gc(&self) -> CommandResult<Vec<VolumeGcReport>> {
        let kept = |packs| RepoSizeReport {
            packs,
            objects: 10,
            bytes: 4096,
        };
        Ok(vec![VolumeGcReport {
            volume: "cell".to_owned(),
            before: kept(3),
            after: kept(1),
            seconds: 0.25,
            ..VolumeGcReport::default()
        }])
    }

    async fn ignored(&self, _: IgnoreRequest) -> CommandResult<IgnoreReport> {
        Ok(IgnoreReport::default())
    }

    async fn retention(&self, _: RetentionRequest) -> CommandResult<RetentionReport> {
        Err(CommandError::failed("the fake node has no large files"))
    }

    async fn purge(&self, _: PurgeRequest) -> CommandResult<PurgeReport> {
        Err(CommandError::failed("the fake node has no history"))
    }

    async fn volumes(&self) -> CommandResult<Vec<VolumeSummary>> {
        Ok(Vec::new())
    }

    async fn default_branch(&self, request: DefaultBranchRequest) -> CommandResult<VolumeSummary> {
        Ok(VolumeSummary {
            default_branch: request.branch,
            ..VolumeSummary::default()
        })
    }

    async fn events(&self, _: EventQuery) -> CommandResult<EventPage> {
        Err(CommandError::failed("the fake node has no events"))
    }

    async fn gossip(&self, _: GossipRequest) -> CommandResult<serde_json::Value> {
        Err(CommandError::failed("the fake node has no gossip"))
    }

    async fn health(&self) -> CommandResult<HealthReport> {
        Err(CommandError::failed("the fake node has no health"))
    }

    async fn add_mirror(&self, _: AddMirrorRequest) -> CommandResult<MirrorChange> {
        Err(CommandError::failed("the fake node has no mirrors"))
    }

    async fn remove_mirror(&self, _: SecretText) -> CommandResult<MirrorChange> {
        Err(CommandError::failed("the fake node has no mirrors"))
    }

    async fn traffic(&self, _: TrafficRequest) -> CommandResult<TrafficReport> {
        Ok(TrafficReport::default())
    }

    async fn scrub(&self) -> CommandResult<Vec<VolumeScrubReport>> {
        Ok(vec![VolumeScrubReport {
            damaged_packs: 0,
            repaired_packs: 0,
            volume: "cell".to_owned(),
            bytes: 4_000_000_000,
            damaged: 2,
            seconds: 2.0,
        }])
    }

    async fn restart(&self, _program: PathBuf) -> CommandResult<()> {
        Ok(())
    }

    async fn shutdown(&self) -> CommandResult<()> {
        let stop = self.stop.clone();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            stop.cancel();
        });
        Ok(())
    }
}
