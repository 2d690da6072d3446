//! The git-lfs locking API. Read rights allow listing, write rights locking, and admin rights
//! breaking the locks of others. Locks are advisory: the git-lfs client checks them before a push.

use cellfs_base::access::AccessRights;
use cellfs_base::clock;
use cellfs_base::tasks;
use cellfs_model::lease::registers::FIRST_PATH_LOCK_ID;
use hyper::body::Incoming;
use hyper::{Request, StatusCode, Uri};
use serde::Deserialize;
use serde_json::json;

use super::OrderedLfsLocks;
use super::call::LfsCall;
use super::locks::{LfsLock, LfsLockError, LfsLockPage, LfsLockTable};
use super::wire::{
    self, LfsErrorResponse, LfsHandlerResult, error_response, io_refusal, read_json_body,
    unprocessable,
};
use super::{LOCKS_LISTED_MAX, LfsRefusal};
use crate::git::MissingVolume;
use crate::http::{decode_escapes, decode_pairs};

/// Number of locks per page if the request sets no limit.
const DEFAULT_PAGE_SIZE: usize = 100;

#[derive(Debug, Deserialize)]
struct LfsLockRequest {
    path: String,
}

#[derive(Debug, Deserialize)]
struct LfsUnlockRequest {
    #[serde(default)]
    force: bool,
}

#[derive(Debug, Deserialize)]
struct LfsVerifyLocksRequest {
    cursor: Option<String>,
    limit: Option<usize>,
}

/// The query parameters of a lock listing.
#[derive(Debug, Default, PartialEq, Eq)]
struct LfsLockFilter {
    path: Option<String>,
    id: Option<u64>,
    from: u64,
    limit: Option<usize>,
}

impl LfsCall<'_> {
    pub(super) async fn lock(&self, request: Request<Incoming>) -> LfsHandlerResult {
        let params: LfsLockRequest = read_json_body(request).await?;
        let owner = self.name.clone();
        let since = clock::now_ns() / 1_000_000_000;
        let (id, lock) = match self
            .ordered_locks()
            .filter(|locks| locks.covers(&params.path))
        {
            Some(ordered) => {
                // A lock from before the directory was ordered stays in the table.
                let path = params.path.clone();
                self.with_locks(move |locks| locks.require_free(&path))
                    .await?;
                let taken = ordered
                    .lock(LfsLock {
                        path: params.path,
                        since,
                        owner,
                    })
                    .await;
                taken.map_err(|e| lock_error_response(&e))?
            }
            None => {
                self.with_locks(move |locks| locks.lock(&params.path, &owner, since))
                    .await?
            }
        };
        let response = json!({ "lock": lock.to_api_json(id) });
        Ok(wire::json(StatusCode::CREATED, &response))
    }

    pub(super) async fn unlock(&self, request: Request<Incoming>, id: u64) -> LfsHandlerResult {
        let params: LfsUnlockRequest = read_json_body(request).await?;
        let owner = self.name.clone();
        let is_admin = self.grant.rights >= AccessRights::Admin;
        let may_break = params.force && is_admin;
        let unlocked = match self.ordered_locks().filter(|_| id >= FIRST_PATH_LOCK_ID) {
            Some(ordered) => ordered.unlock(id, &owner, may_break).await,
            None => {
                self.with_locks(move |locks| Ok(locks.unlock(id, &owner, may_break)))
                    .await?
            }
        };
        let lock = unlocked.map_err(|e| match e {
            LfsLockError::NotOwner(owner) if params.force => {
                lock_error_response(&LfsLockError::NotAdmin(owner))
            }
            e => lock_error_response(&e),
        })?;
        let response = json!({ "lock": lock.to_api_json(id) });
        Ok(wire::json(StatusCode::OK, &response))
    }

    pub(super) async fn list_locks(&self, uri: &Uri) -> LfsHandlerResult {
        let filter = parse_filter(uri.query().unwrap_or_default())?;
        let from = filter.from;
        let limit = page_size(filter.limit);
        let ordered = self.ordered_locks().filter(|locks| {
            filter.id.is_none_or(|id| id >= FIRST_PATH_LOCK_ID)
                && filter.path.as_ref().is_none_or(|path| locks.covers(path))
        });
        let is_wanted = move |id: u64, lock: &LfsLock| {
            filter.id.is_none_or(|want| want == id)
                && filter.path.as_ref().is_none_or(|want| *want == lock.path)
        };
        let LfsLockPage { locks, next } = self.list_page(ordered, from, limit, is_wanted).await?;
        page_response(json!({ "locks": locks_to_json(&locks) }), next)
    }

    pub(super) async fn verify_locks(&self, request: Request<Incoming>) -> LfsHandlerResult {
        let params: LfsVerifyLocksRequest = read_json_body(request).await?;
        let from = cursor(params.cursor.as_deref())?;
        let limit = page_size(params.limit);

        let LfsLockPage { locks, next } = match self
            .gateway
            .host
            .dir(&self.volume, MissingVolume::Refuse)
            .await
        {
            // git-lfs verifies locks before the first push, when the volume does not exist yet.
            Err(LfsRefusal::NotFound(_)) => LfsLockPage::default(),
            Err(refusal) => return Err(refusal.into()),
            Ok(_) => {
                self.list_page(self.ordered_locks(), from, limit, |_, _| true)
                    .await?
            }
        };
        let is_ours = |(_, lock): &(u64, LfsLock)| lock.owner == self.name;
        let (ours, theirs): (Vec<_>, Vec<_>) = locks.into_iter().partition(is_ours);
        let body = json!({ "ours": locks_to_json(&ours), "theirs": locks_to_json(&theirs) });
        page_response(body, next)
    }

    fn ordered_locks(&self) -> Option<OrderedLfsLocks> {
        self.gateway.host.ordered_locks(&self.volume)
    }

    /// Lists the locks of this node, and then those of the voters.
    async fn list_page(
        &self,
        ordered: Option<OrderedLfsLocks>,
        from: u64,
        limit: usize,
        is_wanted: impl Fn(u64, &LfsLock) -> bool + Send + 'static,
    ) -> Result<LfsLockPage, LfsErrorResponse> {
        let voted = match ordered {
            Some(ordered) => ordered.list().await.map_err(|e| lock_error_response(&e))?,
            None => Vec::new(),
        };
        self.with_locks(move |locks| {
            let mut page = locks.list(from, limit, &is_wanted);
            page.fill(
                voted
                    .into_iter()
                    .filter(|(id, lock)| *id >= from && is_wanted(*id, lock)),
                limit,
            );
            Ok(page)
        })
        .await
    }

    /// Runs `work` on a volume's locks on a blocking thread.
    async fn with_locks<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut LfsLockTable) -> Result<T, LfsLockError> + Send + 'static,
    ) -> Result<T, LfsErrorResponse> {
        let state = self
            .gateway
            .volume_state(&self.volume, MissingVolume::Refuse)
            .await?;
        let done = tasks::spawn_blocking(move || state.with_locks(work)).await;
        let done = done.map_err(|e| LfsRefusal::Failed(e.to_string()))?;
        done.map_err(|e| lock_error_response(&e))
    }
}

fn lock_error_response(e: &LfsLockError) -> LfsErrorResponse {
    let status = match e {
        LfsLockError::AlreadyLocked(id, lock) => {
            let response = json!({ "lock": lock.to_api_json(*id), "message": e.to_string() });
            return Box::new(wire::json(StatusCode::CONFLICT, &response));
        }
        LfsLockError::Path(_) => StatusCode::UNPROCESSABLE_ENTITY,
        LfsLockError::TooMany => StatusCode::INSUFFICIENT_STORAGE,
        LfsLockError::Absent(_) => StatusCode::NOT_FOUND,
        LfsLockError::Voters(_) => StatusCode::SERVICE_UNAVAILABLE,
        LfsLockError::NotOwner(_) | LfsLockError::NotAdmin(_) => StatusCode::FORBIDDEN,
        LfsLockError::Io(what, e) => return io_refusal(what, e).into(),
    };
    error_response(status, e.to_string())
}

fn locks_to_json(locks: &[(u64, LfsLock)]) -> Vec<serde_json::Value> {
    Vec::from_iter(locks.iter().map(|(id, lock)| lock.to_api_json(*id)))
}

fn page_response(mut body: serde_json::Value, next: Option<u64>) -> LfsHandlerResult {
    if let Some(next) = next {
        body["next_cursor"] = next.to_string().into();
    }
    Ok(wire::json(StatusCode::OK, &body))
}

/// Returns the page size. Never 0, so pagination always advances.
fn page_size(limit: Option<usize>) -> usize {
    match limit {
        None | Some(0) => DEFAULT_PAGE_SIZE,
        Some(n) => n.min(LOCKS_LISTED_MAX),
    }
}

fn cursor(text: Option<&str>) -> Result<u64, LfsErrorResponse> {
    match text {
        None | Some("") => Ok(0),
        Some(text) => text.parse().map_err(|_| unprocessable("invalid cursor")),
    }
}

fn parse_filter(query: &str) -> Result<LfsLockFilter, LfsErrorResponse> {
    decode_escapes(query).ok_or_else(|| unprocessable("invalid query"))?;
    let mut out = LfsLockFilter::default();
    for (name, value) in decode_pairs(query.as_bytes()).filter(|(_, value)| !value.is_empty()) {
        let value = String::from_utf8(value).map_err(|_| unprocessable("invalid query"))?;
        match &*name {
            b"path" => out.path = Some(value),
            // Ids start at 1, so an unparsable id matches no lock.
            b"id" => out.id = Some(value.parse().unwrap_or(0)),
            b"cursor" => out.from = cursor(Some(&value))?,
            b"limit" => {
                out.limit = Some(value.parse().map_err(|_| unprocessable("invalid limit"))?);
            }
            _ => {}
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_go_style_query_strings() {
        let want = LfsLockFilter {
            path: Some("a b/ü+.bin".to_owned()),
            id: Some(7),
            from: 3,
            limit: Some(20),
        };
        let query = "cursor=3&id=7&limit=20&path=a+b%2F%C3%BC%2B.bin&refspec=refs%2Fheads%2Fmain";
        assert_eq!(parse_filter(query).ok(), Some(want));
        assert_eq!(
            parse_filter("path=&id=&cursor=&limit=").ok(),
            Some(LfsLockFilter::default())
        );
        assert_eq!(parse_filter("").ok(), Some(LfsLockFilter::default()));
        assert_eq!(parse_filter("id=x").ok().and_then(|f| f.id), Some(0));
        for bad in ["path=%", "path=%zz", "path=%ff", "limit=-1", "cursor=x"] {
            assert!(parse_filter(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn page_size_is_bounded() {
        assert_eq!(page_size(None), 100);
        assert_eq!(page_size(Some(0)), 100);
        assert_eq!(page_size(Some(1)), 1);
        assert_eq!(page_size(Some(1_000_000)), LOCKS_LISTED_MAX);
    }
}
