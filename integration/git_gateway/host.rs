//! A fake host for the git gateway: a plain bare repository per volume and two fixed tokens.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::id::{Oid, VolumeName};
use cellfs_cell::volumes::git_setup;
use cellfs_interfaces::git::MissingVolume;
use cellfs_interfaces::git::{
    FetchReport, FetchVerdict, GitGateway, GitHost, GitRefusal, GitResult, PushAdmission,
    PushAdvertisement, PushOutcome, RequestedRefUpdate, UploadPackRequest,
};
use cellfs_interfaces::http;
use cellfs_interfaces::http::{HttpSite, NodeEndpoints};
use cellfs_interfaces::lfs::LfsGateway;
use futures::future::BoxFuture;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

pub(crate) const READ: &str = "read-token";
pub(crate) const WRITE: &str = "write-token";

#[derive(Clone, Debug)]
pub(crate) struct RecordedPush {
    pub(crate) updates: Vec<RequestedRefUpdate>,
    pub(crate) atomic: bool,
}

pub(crate) struct FakeGatewayHost {
    pub(crate) dir: PathBuf,
    /// Whether git-lfs uploads fail with a full disk.
    pub(crate) is_full: AtomicBool,
    publishes: AtomicUsize,
    pushes: Mutex<Vec<RecordedPush>>,
    refused: Mutex<Option<String>>,
    veto: Mutex<Option<String>>,
}

impl FakeGatewayHost {
    pub(crate) fn pushes(&self) -> Vec<RecordedPush> {
        self.pushes.lock().expect("lock").clone()
    }

    pub(crate) fn publish_count(&self) -> usize {
        self.publishes.load(Ordering::SeqCst)
    }

    pub(crate) fn refuse(&self, name: &str) {
        *self.refused.lock().expect("lock") = Some(name.to_owned());
    }

    pub(crate) fn veto(&self, why: &str) {
        *self.veto.lock().expect("lock") = Some(why.to_owned());
    }

    fn path(&self, volume: &VolumeName) -> PathBuf {
        self.dir.join(format!("{volume}.git"))
    }

    fn update_ref(&self, repo: &Path, u: &RequestedRefUpdate) -> Result<(), String> {
        if self.refused.lock().expect("lock").as_deref() == Some(&u.name) {
            return Err("not this one".to_owned());
        }
        let mut c = Command::new("git");
        c.env("GIT_DIR", repo).stderr(Stdio::null());
        match u.new {
            Some(id) => c.args(["update-ref", &u.name, &id.to_string()]),
            None => c.args(["update-ref", "-d", &u.name]),
        };
        match c.status() {
            Ok(s) if s.success() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }
}

impl GitHost for FakeGatewayHost {
    fn access(&self, token: &str) -> Option<AccessGrant> {
        let rights = match token {
            READ => AccessRights::Read,
            WRITE => AccessRights::Admin,
            _ => return None,
        };
        Some(AccessGrant::unscoped("node", rights))
    }

    fn repo<'a>(
        &'a self,
        volume: &'a VolumeName,
        missing: MissingVolume,
    ) -> BoxFuture<'a, Result<PathBuf, GitRefusal>> {
        Box::pin(async move {
            let create = missing == MissingVolume::Create;
            let path = self.path(volume);
            if create {
                let cellfs = &harness::program();
                git_setup::create(&path, cellfs).map_err(|e| GitRefusal::Failed(e.to_string()))?;
            } else if !path.exists() {
                return Err(GitRefusal::NotFound(volume.clone()));
            }
            Ok(path)
        })
    }

    fn publish_main<'a>(&'a self, _: &'a VolumeName) -> BoxFuture<'a, Result<(), GitRefusal>> {
        Box::pin(async move {
            self.publishes.fetch_add(1, Ordering::SeqCst);
            Ok(())
        })
    }

    fn screen_fetch<'a>(
        &'a self,
        _: &'a VolumeName,
        _: UploadPackRequest,
    ) -> BoxFuture<'a, GitResult<FetchVerdict>> {
        Box::pin(async move { Ok(FetchVerdict::default()) })
    }

    fn advertise_for_push<'a>(
        &'a self,
        _: &'a VolumeName,
    ) -> BoxFuture<'a, GitResult<Option<PushAdvertisement>>> {
        Box::pin(async move { Ok(None) })
    }

    fn note_fetch<'a>(&'a self, _: &'a VolumeName, _: FetchReport) -> BoxFuture<'a, ()> {
        Box::pin(async move {})
    }

    fn begin_push<'a>(
        &'a self,
        _: &'a VolumeName,
        _: Vec<Oid>,
    ) -> BoxFuture<'a, GitResult<PushAdmission>> {
        Box::pin(async move { Ok(PushAdmission::default()) })
    }

    fn precheck_push<'a>(
        &'a self,
        _: &'a VolumeName,
        _: &'a AccessGrant,
        _: &'a [RequestedRefUpdate],
        _: Option<&'a Path>,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move { self.veto.lock().expect("lock").clone().map_or(Ok(()), Err) })
    }

    fn push<'a>(
        &'a self,
        volume: &'a VolumeName,
        _: &'a AccessGrant,
        updates: Vec<RequestedRefUpdate>,
        atomic: bool,
    ) -> BoxFuture<'a, PushOutcome> {
        Box::pin(async move {
            let repo = self.path(volume);
            let refused = self.refused.lock().expect("lock").clone();
            let hit = updates.iter().any(|u| Some(&u.name) == refused.as_ref());
            let verdicts = if atomic && hit {
                updates
                    .iter()
                    .map(|_| Err("not this one".to_owned()))
                    .collect()
            } else if updates.len() > 100 {
                update_refs_in_bulk(&repo, &updates)
            } else {
                updates.iter().map(|u| self.update_ref(&repo, u)).collect()
            };
            let mut pushes = self.pushes.lock().expect("lock");
            pushes.push(RecordedPush { updates, atomic });
            let warnings = Vec::new();
            PushOutcome { verdicts, warnings }
        })
    }
}

fn update_refs_in_bulk(repo: &Path, updates: &[RequestedRefUpdate]) -> Vec<Result<(), String>> {
    use std::io::Write;
    let mut child = Command::new("git")
        .args(["-c", "core.fsync=none", "update-ref", "--stdin"])
        .env("GIT_DIR", repo)
        .stdin(Stdio::piped())
        .spawn()
        .expect("git runs");
    let mut stdin = child.stdin.take().expect("piped");
    for u in updates {
        let new = u.new.expect("no deletions in bulk");
        writeln!(stdin, "update {} {new}", u.name).expect("fed");
    }
    drop(stdin);
    assert!(child.wait().expect("waited").success());
    updates.iter().map(|_| Ok(())).collect()
}

impl NodeEndpoints for FakeGatewayHost {
    fn node(&self) -> serde_json::Value {
        serde_json::json!({ "node": "abc" })
    }

    fn status(&self) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(async move { serde_json::json!({ "pid": 1 }) })
    }

    fn brief_status(&self) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(async move { serde_json::json!({ "status": "green" }) })
    }

    fn access(&self, token: &str) -> Option<AccessGrant> {
        GitHost::access(self, token)
    }
}

/// The gateways of a fake host, listening on a local port.
pub(crate) struct TestServer {
    pub(crate) addr: SocketAddr,
    pub(crate) host: Arc<FakeGatewayHost>,
    stop: CancellationToken,
    serving: Option<tokio::task::JoinHandle<()>>,
    runtime: Runtime,
    _dir: tempfile::TempDir,
}

impl TestServer {
    pub(crate) fn start() -> Self {
        Self::start_with("127.0.0.1:0", |_| {})
    }

    /// Starts the server on `addr`, with settings adjusted by `change`.
    pub(crate) fn start_with(addr: &str, change: impl FnOnce(&mut HttpSite)) -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        let host = Arc::new(FakeGatewayHost {
            dir: dir.path().to_owned(),
            is_full: AtomicBool::new(false),
            publishes: AtomicUsize::new(0),
            pushes: Mutex::default(),
            refused: Mutex::default(),
            veto: Mutex::default(),
        });
        let runtime = Runtime::new().expect("runtime");
        let cellfs = &harness::program();
        let stop = CancellationToken::new();
        let (addr, serving) = runtime.block_on(async {
            let gateway = GitGateway::open(host.clone(), &dir.path().join("door"), cellfs);
            let mut site = HttpSite {
                endpoints: host.clone(),
                gateway: Arc::new(LfsGateway::new(
                    Arc::new(gateway.expect("open")),
                    host.clone(),
                )),
                bulk_connections: None,
                tls: None,
                plain_http: false,
                proxy: cellfs_base::config::ProxyOptions::default(),
            };
            change(&mut site);
            let listener = http::bind(addr.parse().expect("an address"))
                .await
                .expect("bound");
            let addr = listener.local_addr().expect("bound");
            (
                addr,
                tokio::spawn(http::serve(listener, site, stop.clone())),
            )
        });
        Self {
            addr,
            host,
            stop,
            serving: Some(serving),
            runtime,
            _dir: dir,
        }
    }

    pub(crate) fn url(&self, token: &str, volume: &str) -> String {
        format!("http://cell:{token}@{}/{volume}.git", self.addr)
    }

    pub(crate) fn repo(&self, volume: &str) -> PathBuf {
        self.host.dir.join(format!("{volume}.git"))
    }

    pub(crate) fn repo_ref(&self, volume: &str, name: &str) -> Option<String> {
        let out = Command::new("git")
            .args(["rev-parse", "--verify", "--quiet", name])
            .env("GIT_DIR", self.repo(volume))
            .output()
            .expect("git runs");
        let id = String::from_utf8(out.stdout).expect("hex");
        out.status.success().then(|| id.trim().to_owned())
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(serving) = self.serving.take() {
            let ended = self.runtime.block_on(serving);
            if !std::thread::panicking() {
                ended.expect("the server did not panic");
            }
        }
    }
}

/// Polls a condition and panics after ten seconds.
pub(crate) fn eventually(what: &str, mut is: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !is() {
        assert!(begin.elapsed() < Duration::from_secs(90), "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
