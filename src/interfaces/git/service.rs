//! The routes of smart HTTP: `info/refs`, `git-upload-pack`, `git-receive-pack` and
//! `git-upload-archive`.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use cellfs_base::access::AccessRights;
use cellfs_base::git_program::require_git;
use cellfs_base::id::VolumeName;
use cellfs_base::memory::MemoryShortage;
use cellfs_cell::volumes::git_setup;
use futures::StreamExt;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};

use super::body::GitRequestBody;
use super::child::{self, GitOutput};
use super::notice::ClientNotice;
use super::screen::{self, UploadPackRequest};
use super::session::ActivePush;
use super::{GitGateway, GitRefusal, MissingVolume, PushAdmission, hook, pkt, push_refs};
use crate::http::{
    ResponseBody, request_token, set_header, stream, text, unauthorized, with_allow,
};

/// The part of a request that is read before the request gets a process slot.
const PREFIX_BYTES: usize = 64 << 10;
/// How long a client may take to send that part, or the rest of a fetch request.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The `shallow` lines of a push that the host can take: about 5,000.
const SHALLOW_BYTES_MAX: usize = 256 << 10;
/// Maximum decoded size of a fetch request. Enough for about 600,000 ids.
const FETCH_BYTES_MAX: u64 = 32 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GitService {
    UploadPack,
    ReceivePack,
    UploadArchive,
}

impl GitService {
    fn parse(name: &str) -> Option<Self> {
        let mut all = [Self::UploadPack, Self::ReceivePack, Self::UploadArchive].into_iter();
        all.find(|service| name.strip_prefix("git-") == Some(service.name()))
    }

    fn name(self) -> &'static str {
        match self {
            Self::UploadPack => "upload-pack",
            Self::ReceivePack => "receive-pack",
            Self::UploadArchive => "upload-archive",
        }
    }
}

/// A parsed smart HTTP route.
#[derive(Debug, PartialEq, Eq)]
struct GitRoute {
    volume: VolumeName,
    service: GitService,
    /// Whether the request is for `info/refs` instead of the service.
    is_info_refs: bool,
}

type GitErrorResponse = Box<Response<ResponseBody>>;
type GitResponse = Result<Response<ResponseBody>, GitErrorResponse>;

/// An authorized request.
struct GitCall<'a> {
    gateway: &'a GitGateway,
    route: GitRoute,
    /// The client's `Git-Protocol`.
    protocol: Option<&'a str>,
    token: String,
    rights: AccessRights,
}

pub(super) async fn serve(gateway: &GitGateway, request: Request<Incoming>) -> GitResponse {
    let (head, body) = request.into_parts();
    let query = head.uri.query().unwrap_or("");
    let mut route = parse_route(&head.method, head.uri.path(), query)?;
    route.volume = gateway.host.volume_id(route.volume);
    let call = GitCall::authorize(gateway, route, &head)?;
    if call.route.is_info_refs {
        let unavailable = |why| error_response(StatusCode::NOT_IMPLEMENTED, format!("{why}\n"));
        require_git().map_err(unavailable)?;
        return call.info_refs().await;
    }

    let kind = call.media_type("request");
    let given = head.headers.get(header::CONTENT_TYPE);
    if given.is_none_or(|given| *given != kind) {
        let why = format!("unsupported content type: use {kind}\n");
        return Err(error_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }

    let gzip = gzip(&head.headers)?;
    let input = |limit| GitRequestBody::new(body, gzip, limit);
    match call.route.service {
        GitService::UploadPack => call.upload_pack(input(FETCH_BYTES_MAX)).await,
        GitService::ReceivePack => call.receive_pack(input(u64::MAX)).await,
        GitService::UploadArchive => call.upload_archive(input(PREFIX_BYTES as u64)).await,
    }
}

fn parse_route(method: &Method, path: &str, query: &str) -> Result<GitRoute, GitErrorResponse> {
    let hint = "not found: git repositories are at /VOLUME.git\n";
    let not_found = || error_response(StatusCode::NOT_FOUND, hint);
    let (volume, rest) = path
        .strip_prefix('/')
        .and_then(|p| p.split_once(".git/"))
        .ok_or_else(not_found)?;
    let volume = volume.parse().map_err(|_| not_found())?;
    let is_info_refs = rest == "info/refs";
    let (service, wanted) = if is_info_refs {
        let service = query.split('&').find_map(|p| p.strip_prefix("service="));
        let dumb = "only smart HTTP is supported: info/refs?service=git-upload-pack\n";
        let service = service
            .and_then(GitService::parse)
            .filter(|service| *service != GitService::UploadArchive)
            .ok_or_else(|| error_response(StatusCode::FORBIDDEN, dumb))?;
        (service, "GET, HEAD")
    } else {
        (GitService::parse(rest).ok_or_else(not_found)?, "POST")
    };
    if !wanted.split(", ").any(|allowed| method == allowed) {
        let why = format!("method not allowed: use {wanted}\n");
        let refusal = text(StatusCode::METHOD_NOT_ALLOWED, why);
        return Err(Box::new(with_allow(refusal, wanted)));
    }
    Ok(GitRoute {
        volume,
        service,
        is_info_refs,
    })
}

impl<'a> GitCall<'a> {
    fn authorize(
        gateway: &'a GitGateway,
        route: GitRoute,
        head: &'a Parts,
    ) -> Result<Self, GitErrorResponse> {
        let forbid = |why: String| error_response(StatusCode::FORBIDDEN, why + "\n");
        let token = request_token(&head.headers).ok_or_else(unauthorized)?;
        let grant = gateway.host.access(&token).ok_or_else(unauthorized)?;
        grant.require_whole_volume(&route.volume).map_err(forbid)?;
        if route.service == GitService::ReceivePack && grant.rights < AccessRights::Write {
            let hint = grant.write_hint();
            return Err(forbid(format!("this token may read but not push: {hint}")));
        }
        Ok(Self {
            gateway,
            protocol: protocol(&head.headers, route.service),
            route,
            token,
            rights: grant.rights,
        })
    }

    /// Advertises the refs or, with protocol v2, the capabilities.
    async fn info_refs(&self) -> GitResponse {
        let host = &self.gateway.host;
        let volume = &self.route.volume;
        let v2 = is_v2(self.protocol);
        let is_push = self.route.service == GitService::ReceivePack;
        let repo = match host.repo(volume, MissingVolume::Refuse).await {
            Err(
                GitRefusal::NotFound(_)
                | GitRefusal::Elsewhere {
                    is_private: false, ..
                },
            ) if is_push => self.gateway.empty.clone(),
            found => found?,
        };
        let mut shown = None;
        if is_push {
            shown = host.advertise_for_push(volume).await?;
        } else if !v2 {
            // With protocol v2, the refs are listed in a later request.
            host.publish_main(volume).await?;
        }

        let permit = self.gateway.listings.acquire().await?;
        let mut output = child::start(self.git(&repo), None, permit, None).map_err(git_failed)?;
        let mut head = BytesMut::new();
        if !v2 {
            let name = self.route.service.name();
            head.put_slice(pkt::line(&format!("# service=git-{name}\n")).as_bytes());
            head.put_slice(pkt::FLUSH);
        }
        if let Some(shown) = shown {
            let list = push_refs::patch_ref_list(&mut output, &shown).await;
            head.put_slice(&list.map_err(git_failed)?);
        }
        let notice = ClientNotice::default();
        self.respond(output, head.freeze(), notice).await
    }

    /// Lists refs or sends a pack, of exported objects only.
    async fn upload_pack(&self, mut input: GitRequestBody) -> GitResponse {
        let host = &self.gateway.host;
        let volume = &self.route.volume;
        let repo = host.repo(volume, MissingVolume::Refuse).await?;
        let start = peek(&mut input, PREFIX_BYTES).await?;
        let permit = if screen::lists_refs(start) && is_v2(self.protocol) {
            host.publish_main(volume).await?;
            self.gateway.listings.acquire().await?
        } else {
            self.gateway.fetches.acquire().await?
        };
        let request = whole_request(&mut input).await?;
        if screen::uses_sha256(request) {
            return self.refuse(screen::SHA256_REFUSAL);
        }

        let fetch = UploadPackRequest::parse(request);
        let verdict = host.screen_fetch(volume, fetch.clone()).await?;
        let mut wants = fetch.wants.iter();
        if let Some(id) = wants.find(|id| verdict.unexported.contains(*id)) {
            return self.refuse(&format!("upload-pack: not our ref {id}"));
        }

        // Only a client that may push needs its position noted.
        let report = push_refs::parse_fetch(request).filter(|_| self.rights >= AccessRights::Write);
        screen::mask_haves(request, &verdict.unexported);
        let git = self.git(&repo);
        let mut output = child::start(git, Some(input), permit, None).map_err(git_failed)?;
        if let Some(report) = report {
            output = push_refs::report_fetch(output, host.clone(), volume.clone(), report);
        }
        let notice = ClientNotice::new(&verdict);
        self.respond(output, Bytes::new(), notice).await
    }

    /// Receives a push, which creates the volume if necessary.
    async fn receive_pack(&self, mut input: GitRequestBody) -> GitResponse {
        let gateway = self.gateway;
        let volume = &self.route.volume;
        let start = peek(&mut input, pkt::FLUSH.len() + 1).await?;
        if !screen::has_valid_start(start) {
            return Err(malformed_request());
        }
        if screen::uses_sha256(start) {
            return self.refuse(screen::SHA256_REFUSAL);
        }

        // Before a large push, git probes authorization with a lone flush packet.
        let is_probe = &*start == pkt::FLUSH;
        let repo = if is_probe {
            gateway.empty.clone()
        } else {
            gateway.host.repo(volume, MissingVolume::Create).await?
        };
        let permit = gateway.pushes.acquire().await?;
        let admission = if is_probe {
            PushAdmission::default()
        } else {
            self.admit_push(&mut input).await?
        };
        let mut git = self.git(&repo);
        let push = ActivePush {
            _admission: admission,
            volume: volume.clone(),
            token: self.token.clone(),
            repo,
            ref_count: None,
        };
        let session = gateway.sessions.begin(push).map_err(git_failed)?;
        git.env(hook::ENV_DIR, &gateway.hook_dir);
        git.env(hook::ENV_PUSH, &session.key);
        let output = child::start(git, Some(input), permit, Some(session)).map_err(git_failed)?;
        let notice = ClientNotice::for_push();
        self.respond(output, Bytes::new(), notice).await
    }

    /// Asks the host for its terms. If the host takes the client's `shallow` lines, git must not
    /// see them: git would refuse the push, or write the repository's list of shallow commits.
    async fn admit_push(
        &self,
        input: &mut GitRequestBody,
    ) -> Result<PushAdmission, GitErrorResponse> {
        let host = &self.gateway.host;
        let volume = &self.route.volume;
        let mut shallow = Vec::new();
        let mut length = 0;
        while length < SHALLOW_BYTES_MAX {
            // A command of at least this length follows the last `shallow` line.
            let (more, bytes) =
                screen::leading_shallow_lines(&peek(input, length + 64).await?[length..]);
            if more.is_empty() {
                break;
            }
            shallow.extend(more);
            length += bytes;
        }
        let admission = host.begin_push(volume, shallow).await?;
        input.skip(if admission.accepts_shallow { length } else { 0 });
        input.room.clone_from(&admission.room);
        Ok(admission)
    }

    /// Serves `git archive --remote`.
    async fn upload_archive(&self, mut input: GitRequestBody) -> GitResponse {
        let host = &self.gateway.host;
        let volume = &self.route.volume;
        let repo = host.repo(volume, MissingVolume::Refuse).await?;
        if screen::archives_hidden_ref(whole_request(&mut input).await?) {
            let why = "refs/cellfs/ is internal: name a branch or tag, such as refs/heads/NAME";
            return self.refuse(why);
        }
        host.publish_main(volume).await?;
        let git = self.git(&repo);
        let permit = self.gateway.fetches.acquire().await?;
        let output = child::start(git, Some(input), permit, None).map_err(git_failed)?;
        let notice = ClientNotice::default();
        self.respond(output, Bytes::new(), notice).await
    }

    /// Returns the git command that serves the request from `repo`.
    fn git(&self, repo: &Path) -> Command {
        let mut git = git_setup::git();
        let mut hooks = OsString::from("core.hooksPath=");
        hooks.push(&self.gateway.hook_dir);
        git.arg("-c").arg(hooks).arg(self.route.service.name());
        // upload-archive has one version, which needs a single request.
        if self.route.service != GitService::UploadArchive {
            git.arg("--stateless-rpc");
            git.envs(self.protocol.map(|value| ("GIT_PROTOCOL", value)));
        }
        if self.route.is_info_refs {
            git.arg("--http-backend-info-refs");
        }
        git.arg(repo);
        git
    }

    fn media_type(&self, what: &str) -> String {
        format!("application/x-git-{}-{what}", self.route.service.name())
    }

    /// Refuses within git's protocol. git does not show the body of an HTTP error to a POST.
    fn refuse(&self, why: &str) -> GitResponse {
        let kind = self.media_type("result");
        let mut response = text(StatusCode::OK, pkt::line(&format!("ERR {why}")));
        set_header(&mut response, header::CONTENT_TYPE, kind);
        Ok(response)
    }

    /// Waits for git's first output before responding, so an early failure yields an error status.
    async fn respond(
        &self,
        mut output: GitOutput,
        head: Bytes,
        mut notice: ClientNotice,
    ) -> GitResponse {
        let first = output.recv().await.transpose().map_err(git_failed)?;
        let begin = [head, first.unwrap_or_default()].into_iter();
        let begin = futures::stream::iter(begin.filter(|piece| !piece.is_empty()).map(Ok));
        let pieces = begin.chain(futures::stream::poll_fn(move |cx| output.poll_recv(cx)));
        let mut r = Response::new(stream(pieces.map(move |data| Ok(notice.filter(data?)))));
        let kind = if self.route.is_info_refs {
            self.media_type("advertisement")
        } else {
            self.media_type("result")
        };
        set_header(&mut r, header::CONTENT_TYPE, kind);
        set_header(&mut r, header::EXPIRES, "Fri, 01 Jan 1980 00:00:00 GMT");
        set_header(&mut r, header::PRAGMA, "no-cache");
        let caching = "no-cache, max-age=0, must-revalidate";
        set_header(&mut r, header::CACHE_CONTROL, caching);
        Ok(r)
    }
}

async fn peek(input: &mut GitRequestBody, length: usize) -> Result<&mut [u8], GitErrorResponse> {
    let Ok(peeked) = tokio::time::timeout(WAIT_TIMEOUT, input.peek(length)).await else {
        let why = "the request did not arrive in time\n";
        return Err(error_response(StatusCode::REQUEST_TIMEOUT, why));
    };
    peeked.map_err(|e| match e.kind() {
        io::ErrorKind::OutOfMemory => {
            GitRefusal::Busy(format!("{e}: {}", MemoryShortage::HINT)).into()
        }
        _ => error_response(StatusCode::BAD_REQUEST, format!("{e}\n")),
    })
}

async fn whole_request(input: &mut GitRequestBody) -> Result<&mut [u8], GitErrorResponse> {
    let request = peek(input, usize::MAX).await?;
    if !screen::is_well_formed(request) {
        return Err(malformed_request());
    }
    Ok(request)
}

fn malformed_request() -> GitErrorResponse {
    let why = "the request is not a sequence of git pkt-lines\n";
    error_response(StatusCode::BAD_REQUEST, why)
}

/// Returns the `Git-Protocol` header if well formed. receive-pack has no version 2.
fn protocol(headers: &HeaderMap, service: GitService) -> Option<&str> {
    let value = headers.get("git-protocol")?.to_str().ok()?;
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"=:._-".contains(&b);
    let ok = value.len() <= 200 && value.bytes().all(plain);
    (ok && !(service == GitService::ReceivePack && is_v2(Some(value)))).then_some(value)
}

fn is_v2(protocol: Option<&str>) -> bool {
    protocol.is_some_and(|p| p.split(':').any(|w| w == "version=2"))
}

fn gzip(headers: &HeaderMap) -> Result<bool, GitErrorResponse> {
    let encoding = headers.get(header::CONTENT_ENCODING);
    match encoding.map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(false),
        Some(b"gzip" | b"x-gzip") => Ok(true),
        Some(_) => Err(error_response(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "unsupported content encoding: use gzip or none\n",
        )),
    }
}

fn error_response(status: StatusCode, why: impl Into<String>) -> GitErrorResponse {
    Box::new(text(status, why))
}

fn git_failed(e: io::Error) -> GitErrorResponse {
    if e.kind() == io::ErrorKind::StorageFull {
        return error_response(StatusCode::INSUFFICIENT_STORAGE, format!("{e}\n"));
    }
    let e = require_git().err().unwrap_or(e);
    tracing::warn!(error = %e, "git failed");
    let why = format!("git failed on this node: {e}\n");
    error_response(StatusCode::INTERNAL_SERVER_ERROR, why)
}

impl From<GitRefusal> for GitErrorResponse {
    fn from(refusal: GitRefusal) -> Self {
        let status = match refusal {
            GitRefusal::NotFound(_) | GitRefusal::Elsewhere { .. } => StatusCode::NOT_FOUND,
            GitRefusal::Busy(_) => StatusCode::TOO_MANY_REQUESTS,
            GitRefusal::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let mut response = error_response(status, format!("{refusal}\n"));
        if status == StatusCode::TOO_MANY_REQUESTS {
            set_header(&mut response, header::RETRY_AFTER, 5);
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_smart_http_routes_exist() {
        let at = |m: Method, p: &str, q: &str| {
            parse_route(&m, p, q)
                .map(|t| (t.volume.to_string(), t.service, t.is_info_refs))
                .map_err(|r| r.status().as_u16())
        };
        let up = "service=git-upload-pack";
        assert_eq!(
            at(Method::GET, "/a.git/info/refs", up),
            Ok(("a".to_owned(), GitService::UploadPack, true))
        );
        assert_eq!(
            at(Method::POST, "/a.git/git-receive-pack", ""),
            Ok(("a".to_owned(), GitService::ReceivePack, false))
        );
        for (m, p, q, status) in [
            (Method::GET, "/a.git/info/refs", "", 403),
            (Method::GET, "/a.git/info/refs", "service=git-evil", 403),
            (Method::POST, "/a.git/info/refs", up, 405),
            (Method::GET, "/a.git/git-upload-pack", "", 405),
            (Method::GET, "/a.git/HEAD", "", 404),
            (Method::GET, "/../a.git/info/refs", up, 404),
            (Method::GET, "/a.git.git/info/refs", up, 404),
            (Method::GET, "/%2e.git/info/refs", up, 404),
            (Method::GET, "/", "", 404),
        ] {
            assert_eq!(at(m, p, q), Err(status), "{p}?{q}");
        }
    }

    #[test]
    fn protocols_are_checked_before_git_sees_them() {
        let with = |v: &str| {
            let mut h = HeaderMap::new();
            h.insert("git-protocol", v.parse().expect("a value"));
            h
        };
        let v2 = with("version=2");
        assert_eq!(protocol(&v2, GitService::UploadPack), Some("version=2"));
        assert_eq!(protocol(&v2, GitService::ReceivePack), None);
        assert_eq!(protocol(&with("a b"), GitService::UploadPack), None);
        assert!(is_v2(Some("x:version=2")) && !is_v2(Some("version=22")) && !is_v2(None));
    }
}
