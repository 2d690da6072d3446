//! The `cellfs` CLI with a fake node, run by re-executing the test binary.

use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cellfs_backups::commands::{BackupReport, BackupsCommand};
use cellfs_base::cid::Cid;
use cellfs_base::config::{NodeOptions, start_only};
use cellfs_base::path::VolumePath;
use cellfs_cell::lifecycle::{AttachCommand, DetachCommand, RestartCommand, ShutdownCommand};
use cellfs_cell::members::commands::{
    AdmitCommand, InviteCommand, MemberEntry, MembersCommand, ReconnectCommand,
};
use cellfs_cell::objects::commands::{
    AddCommand, AddResponse, CatalogObject, GetCommand, ListObjectsCommand, ObjectPage, ObjectStat,
    StatObjectCommand,
};
use cellfs_cell::tokens::commands::{ListTokensCommand, TokenResponse, UrlCommand};
use cellfs_cell::volumes::commands::{DefaultBranchCommand, IgnoreCommand, ListVolumesCommand};
use cellfs_cell::volumes::lost::ListLossesCommand;
use cellfs_cell::volumes::reports::{
    IgnoreReport, MountStatus, PathConflict, PathConflictVersion, VolumeSummary,
};
use cellfs_content::commands::{LayoutCommand, PinCommand, ScrubCommand, TagsCommand};
use cellfs_content::reports::{
    DeferredDrop, LayoutReport, MemberTags, PinReport, VolumeScrubReport,
};
use cellfs_control::byte_stream::ByteStream;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::lock::StateLock;
use cellfs_control::readiness::{ReadinessReporter, ReadyInfo};
use cellfs_control::server::ControlServer;
use cellfs_control::table::CommandTable;
use cellfs_handover::commands::{CutOffCommand, LeaveCommand, LossesCommand};
use cellfs_handover::forget::{ForgetNodesCommand, ForgetReport};
use cellfs_handover::reports::LossReport;
use cellfs_health::commands::{
    OverviewCommand, StartSettingsCommand, StatusCommand, TrafficCommand,
};
use cellfs_health::reports::{HeadStatus, NodeOverview, NodeStatus, TrafficReport, VolumeStatus};
use cellfs_history::commands::{
    CheckoutCommand, ConflictsCommand, DiffCommand, LogCommand, MergesCommand, ResolveCommand,
    RestoreCommand,
};
use cellfs_history::reports::{ChangeReport, ConflictPage, LogEntry, MergeLog};
use cellfs_past::merges::{MergeLogEntry, MergeLogSide};
use cellfs_retention::commands::GcCommand;
use cellfs_retention::reports::VolumeGcReport;
use cellfs_storage::git::gc::RepoSize;
use futures::future::BoxFuture;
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
    let code = cellfs::cli::main_with(args.split(ARG_SEPARATOR).map(Into::into), &node, &|args| {
        let words: Vec<&str> = args.iter().filter_map(|a| a.to_str()).collect();
        Ok(cellfs(&words))
    });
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
            objects: Mutex::default(),
            stop: stop.clone(),
        };
        if let Some(dir) = &options.dir {
            fake.mount(dir, options.volume.as_str(), options.read_only);
        }
        readiness.ready(fake.ready_info(options.dir.clone()));
        let mut term = signal(SignalKind::terminate()).map_err(CommandError::bug)?;
        let table = Arc::new(command_table(&Arc::new(fake)));
        let served = Arc::new(server).run(table, stop.clone());
        tokio::select! {
            _ = term.recv() => {}
            () = served => {}
        }
        Ok(())
    })
}

/// Streams `abc` for any file id. For a git object id, fails after the `a`.
struct FakeContent(Cid, u8);

impl ByteStream for FakeContent {
    fn next(&mut self) -> BoxFuture<'_, CommandResult<Option<Bytes>>> {
        Box::pin(async move {
            self.1 += 1;
            match (self.1, self.0) {
                (1, _) => Ok(Some(Bytes::from_static(b"a"))),
                (2, Cid::Git(_)) => Err(CommandError::failed("the rest is gone").hint("ask again")),
                (2, _) => Ok(Some(Bytes::from_static(b"bc"))),
                _ => Ok(None),
            }
        })
    }
}

struct FakeNode {
    options: NodeOptions,
    mounts: Mutex<Vec<MountStatus>>,
    objects: Mutex<Vec<CatalogObject>>,
    stop: CancellationToken,
}

impl FakeNode {
    fn mount(&self, dir: &std::path::Path, volume: &str, read_only: bool) {
        self.mounts.lock().expect("lock").push(MountStatus {
            dir: dir.to_owned(),
            volume: volume.to_owned(),
            read_only,
            level: None,
        });
    }

    fn status(&self) -> NodeStatus {
        NodeStatus {
            node: "abc123".to_owned(),
            pid: std::process::id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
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
        }
    }

    fn ready_info(&self, dir: Option<PathBuf>) -> ReadyInfo {
        ReadyInfo {
            node: "abc123".to_owned(),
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
            state: serde_json::from_value(state.into()).expect("a state"),
            code: (state == "pending").then(|| "AB-12".to_owned()),
            ..MemberEntry::default()
        }
    }
}

/// Returns the commands that the tests of the command line need.
fn command_table(node: &Arc<FakeNode>) -> CommandTable {
    let mut table = CommandTable::default();
    table.add_blocking(node, |this, StatusCommand| Ok(this.status()));
    table.add_blocking(node, |this, _: OverviewCommand| {
        Ok(NodeOverview {
            status: this.status(),
            ..NodeOverview::default()
        })
    });
    table.add_blocking(node, |this, what: AttachCommand| {
        let volume = what.volume.map_or_else(|| "cell".to_owned(), String::from);
        this.mount(&what.dir, &volume, what.options.read_only);
        Ok(this.ready_info(Some(what.dir)))
    });
    table.add_blocking(node, |this, DetachCommand { dir }| {
        let mut mounts = this.mounts.lock().expect("lock");
        let before = mounts.len();
        mounts.retain(|m| m.dir != dir);
        if mounts.len() < before {
            return Ok(());
        }
        Err(CommandError::failed(format!(
            "nothing is mounted on {}",
            dir.display()
        )))
    });
    table.add_blocking(node, |_, what: InviteCommand| {
        Ok(format!("TICKET-{}-{}", what.uses, what.expires_s))
    });
    table.add_blocking(node, |_, ListTokensCommand| Ok(TokenResponse::default()));
    table.add_blocking(node, |this, what: UrlCommand| {
        let volume = what.volume.map_or_else(|| "cell".to_owned(), String::from);
        let url = this.git(if what.write { "write" } else { "read" }, &volume);
        Ok(match what.host {
            Some(host) => url.replace(&this.options.listen.to_string(), &host),
            None => url,
        })
    });
    table.add_blocking(node, |_, MembersCommand| {
        Ok(vec![FakeNode::other("pending")])
    });
    table.add_blocking(node, |_, AdmitCommand { code }| {
        if code == "AB-12" {
            return Ok(FakeNode::other("member"));
        }
        Err(CommandError::refused(format!("no node shows {code}")))
    });
    table.add_blocking(node, |_, _: ReconnectCommand| Ok(Vec::new()));
    table.add_blocking(node, |_, _: LeaveCommand| Ok(()));
    table.add_blocking(node, |_, _: ForgetNodesCommand| Ok(ForgetReport::default()));
    table.add_blocking(node, |_, _: LossesCommand| Ok(LossReport::default()));
    table.add_blocking(node, |_, _: CutOffCommand| Ok(Vec::new()));
    table.add_blocking(node, |_, _: BackupsCommand| {
        Ok(BackupReport {
            period: None,
            backups: Vec::new(),
            warnings: Vec::new(),
        })
    });
    table.add_blocking(node, |this, StartSettingsCommand| {
        Ok(start_only::describe_all(&this.options))
    });
    table.add_blocking(node, |_, what: LogCommand| {
        let volume = what.volume.map_or_else(String::new, String::from);
        let path = what.path.unwrap_or_default();
        Ok(vec![LogEntry {
            time: 1_795_247_703,
            summary: format!("{volume} {path} {}", what.limit),
            ..LogEntry::default()
        }])
    });
    table.add_blocking(node, |_, what: ConflictsCommand| {
        let one = PathConflict {
            path: VolumePath::new(b"a").expect("a path"),
            copies: vec![PathConflictVersion::default()],
            ..PathConflict::default()
        };
        // Return two pages, which the CLI must combine.
        Ok(ConflictPage {
            volume: "cell".to_owned(),
            conflicts: if what.skip < 2 { vec![one] } else { Vec::new() },
            total: 2,
            ..ConflictPage::default()
        })
    });
    table.add_blocking(node, |_, what: ResolveCommand| {
        Err(
            CommandError::failed(format!("{:?} for {:?}", what.take, what.of))
                .hint("cellfs conflicts"),
        )
    });
    table.add_blocking(node, |_, CheckoutCommand(_)| {
        Err(CommandError::failed("no versions"))
    });
    table.add_blocking(node, |_, what: MergesCommand| {
        let merge = MergeLogEntry {
            what: format!("text {}", what.limit),
            sides: vec![MergeLogSide::default()],
            ..MergeLogEntry::default()
        };
        Ok(MergeLog {
            merges: vec![merge],
            complete: false,
        })
    });
    table.add_blocking(node, |_, what: DiffCommand| {
        Err(CommandError::failed(format!(
            "{} {} {}",
            what.a, what.b, what.of.path
        )))
    });
    table.add_blocking(node, |_, what: RestoreCommand| {
        Ok(ChangeReport {
            path: what.of.path,
            commit: Some(what.at),
            ..ChangeReport::default()
        })
    });
    table.add_upload(node, |this, what: AddCommand, bytes| {
        Box::pin(async move {
            if what.volume.is_some() {
                return Err(
                    CommandError::failed("there is no such volume here").hint("cellfs status")
                );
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
            let time = 0;
            this.objects
                .lock()
                .expect("lock")
                .push(CatalogObject { id, length, time });
            Ok(AddResponse { id, length })
        })
    });
    table.add_blocking(node, |this, _: ListObjectsCommand| {
        let objects = this.objects.lock().expect("lock").clone();
        Ok(ObjectPage {
            objects,
            ..ObjectPage::default()
        })
    });
    table.add_download(node, |_, GetCommand(what)| async move {
        let content: Box<dyn ByteStream> = Box::new(FakeContent(what.id, 0));
        Ok((3, content))
    });
    table.add_blocking(node, |_, StatObjectCommand(what)| {
        Ok(ObjectStat {
            id: what.id,
            kind: "file".to_owned(),
            length: 300,
            length_here: 100,
            pieces: Some(3),
            pieces_here: Some(1),
        })
    });
    table.add_blocking(node, |_, _: LayoutCommand| Ok(LayoutReport::default()));
    table.add_blocking(node, |_, what: PinCommand| {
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
            history_bytes: None,
        })
    });
    table.add_blocking(node, |_, what: TagsCommand| {
        Ok(vec![MemberTags {
            node: "a".repeat(64),
            name: "n".to_owned(),
            us: true,
            keeps: "tagged".to_owned(),
            tags: what.set.unwrap_or_default(),
        }])
    });
    table.add_blocking(node, |_, GcCommand| {
        let kept = |packs| RepoSize {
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
    });
    table.add_blocking(node, |_, _: IgnoreCommand| Ok(IgnoreReport::default()));
    table.add_blocking(node, |_, ListVolumesCommand| Ok(Vec::new()));
    table.add_blocking(node, |_, request: DefaultBranchCommand| {
        Ok(VolumeSummary {
            default_branch: request.branch,
            ..VolumeSummary::default()
        })
    });
    table.add_blocking(node, |_, _: TrafficCommand| Ok(TrafficReport::default()));
    table.add_blocking(node, |_, ListLossesCommand| Ok(Vec::new()));
    table.add_blocking(node, |_, ScrubCommand| {
        Ok(vec![VolumeScrubReport {
            damaged_packs: 0,
            repaired_packs: 0,
            fetched_objects: 0,
            missing_objects: 0,
            incomplete_files: 0,
            volume: "cell".to_owned(),
            bytes: 4_000_000_000,
            damaged: 2,
            seconds: 2.0,
        }])
    });
    table.add_blocking(node, |_, _: RestartCommand| {
        Err(CommandError::failed("it cannot take over"))
    });
    table.add_blocking(node, |this, ShutdownCommand| {
        let stop = this.stop.clone();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            stop.cancel();
        });
        Ok(())
    });
    table
}
