//! The unused links of `cellfs web` and the sessions of browsers, in memory only.
//!
//! Invariants: both tables are bounded, and signing in with a token never ends a session that came
//! from a link. A session holds a token, so it permits nothing after that token has ended. Secrets
//! are compared as hashes, which reveals nothing through timing.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::clock;
use cellfs_base::sync::lock;
use cellfs_cell::tokens::random_bytes;
use cellfs_control::failure::CommandResult;
use maud::Html;

pub(super) const LINK_LIFETIME: Duration = Duration::from_secs(10 * 60);
pub(super) const SESSION_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Beyond each of these limits, the oldest entry of that kind ends.
const LINKS_MAX: usize = 16;
const SESSIONS_PER_TOKEN_MAX: usize = 32;
const TOKEN_SESSIONS_MAX: usize = 1024;

/// The length of a key in characters, which hold 80 random bits.
pub(super) const KEY_LEN: usize = 16;

fn random_text<const BYTES: usize>() -> CommandResult<String> {
    let text = data_encoding::BASE32_NOPAD.encode(&random_bytes::<BYTES>()?);
    Ok(text.to_ascii_lowercase())
}

/// Returns a new key for the addresses of a session.
pub(super) fn new_key() -> CommandResult<String> {
    random_text::<10>()
}

/// A secret that the node has handed out.
#[derive(Debug)]
struct IssuedSecret {
    hash: blake3::Hash,
    /// By the wall clock, because the monotonic clock stands still while a laptop sleeps.
    expires_ms: u64,
}

impl IssuedSecret {
    fn new(lifetime: Duration) -> CommandResult<(Self, String)> {
        let secret = random_text::<20>()?;
        let issued = Self {
            hash: blake3::hash(secret.as_bytes()),
            expires_ms: clock::now_ms() + lifetime.as_secs() * 1000,
        };
        Ok((issued, secret))
    }

    fn is_current(&self) -> bool {
        clock::now_ms() < self.expires_ms
    }

    fn matches(&self, shown: &[u8]) -> bool {
        self.is_current() && self.hash == blake3::hash(shown)
    }
}

/// A browser that has signed in.
pub(super) struct WebSession {
    /// The part of the addresses that limits the cookie.
    key: blake3::Hash,
    cookie: IssuedSecret,
    /// The token that the session acts with. After a link, that is the node's own token.
    pub(super) token: String,
    /// Whether the session came from a link, and may thus manage the cell.
    pub(super) is_owner: bool,
    /// Whether the token is part of the address, so that no table has the session.
    pub(super) is_guest: bool,
    /// The outcome of the last action, until a page has shown it.
    pub(super) notice: Mutex<Option<Html>>,
}

impl WebSession {
    /// Returns a session for one request, whose address has the secret of a shared link.
    pub(super) fn of_shared_link(secret: &str) -> Self {
        let hash = blake3::hash(secret.as_bytes());
        Self {
            key: hash,
            cookie: IssuedSecret {
                hash,
                expires_ms: 0,
            },
            token: secret.to_owned(),
            is_owner: false,
            is_guest: true,
            notice: Mutex::default(),
        }
    }
}

#[derive(Default)]
pub(super) struct SessionTable {
    /// Oldest first.
    links: Mutex<VecDeque<IssuedSecret>>,
    /// Oldest first.
    sessions: Mutex<Vec<Arc<WebSession>>>,
}

impl SessionTable {
    /// Returns the secret of a new link.
    pub(super) fn issue_link(&self) -> CommandResult<String> {
        let (issued, secret) = IssuedSecret::new(LINK_LIFETIME)?;
        let mut links = lock(&self.links);
        if links.len() == LINKS_MAX {
            links.pop_front();
        }
        links.push_back(issued);
        Ok(secret)
    }

    pub(super) fn has_link(&self, secret: &[u8]) -> bool {
        lock(&self.links).iter().any(|link| link.matches(secret))
    }

    /// Uses a link up, and returns whether it was valid.
    pub(super) fn spend_link(&self, secret: &[u8]) -> bool {
        let mut links = lock(&self.links);
        let found = links.iter().position(|link| link.matches(secret));
        found.and_then(|index| links.remove(index)).is_some()
    }

    /// Begins a session, and returns the secret of its cookie.
    pub(super) fn begin(&self, key: &str, token: String, is_owner: bool) -> CommandResult<String> {
        let (cookie, secret) = IssuedSecret::new(SESSION_LIFETIME)?;
        let mut sessions = lock(&self.sessions);
        sessions.retain(|session| session.cookie.is_current());
        make_room(&mut sessions, SESSIONS_PER_TOKEN_MAX, |session| {
            session.is_owner == is_owner && session.token == token
        });
        if !is_owner {
            make_room(&mut sessions, TOKEN_SESSIONS_MAX, |session| {
                !session.is_owner
            });
        }
        sessions.push(Arc::new(WebSession {
            key: blake3::hash(key.as_bytes()),
            cookie,
            token,
            is_owner,
            is_guest: false,
            notice: Mutex::default(),
        }));
        Ok(secret)
    }

    /// Returns the session that has both the key and one of the cookies.
    pub(super) fn find<'a>(
        &self,
        key: &str,
        mut cookies: impl Iterator<Item = &'a [u8]>,
    ) -> Option<Arc<WebSession>> {
        let key = blake3::hash(key.as_bytes());
        let sessions = lock(&self.sessions);
        let with_key: Vec<_> = sessions
            .iter()
            .filter(|session| session.key == key)
            .collect();
        let found = cookies.find_map(|shown| {
            with_key
                .iter()
                .find(|session| session.cookie.matches(shown))
        });
        found.map(|session| Arc::clone(session))
    }

    pub(super) fn is_open(&self, session: &Arc<WebSession>) -> bool {
        if session.is_guest {
            return true;
        }
        let sessions = lock(&self.sessions);
        session.cookie.is_current() && sessions.iter().any(|known| Arc::ptr_eq(known, session))
    }

    pub(super) fn end(&self, session: &Arc<WebSession>) {
        lock(&self.sessions).retain(|known| !Arc::ptr_eq(known, session));
    }
}

/// Ends the oldest session of a group that has reached its limit.
fn make_room(
    sessions: &mut Vec<Arc<WebSession>>,
    limit: usize,
    is_in_group: impl Fn(&WebSession) -> bool,
) {
    if sessions
        .iter()
        .filter(|session| is_in_group(session))
        .count()
        >= limit
        && let Some(oldest) = sessions.iter().position(|session| is_in_group(session))
    {
        sessions.remove(oldest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_signed_in(table: &SessionTable, key: &str, cookie: &str) -> bool {
        table.find(key, [cookie.as_bytes()].into_iter()).is_some()
    }

    #[test]
    fn link_works_once_and_only_in_time() {
        let table = SessionTable::default();
        let links = [(); LINKS_MAX + 1].map(|()| table.issue_link().unwrap());
        let spend = |index: usize| table.spend_link(links[index].as_bytes());
        assert!(!spend(0));
        assert!(table.has_link(links[1].as_bytes()));
        assert!(spend(1));
        assert!(!spend(1));
        lock(&table.links)[0].expires_ms = clock::now_ms();
        assert!(!spend(2));
        assert!(spend(3));
    }

    #[test]
    fn session_needs_its_key_and_its_cookie() {
        let table = SessionTable::default();
        let [a, b] = ["a", "b"].map(|key| table.begin(key, "token".into(), false).unwrap());
        assert!(is_signed_in(&table, "a", &a));
        assert!(!is_signed_in(&table, "a", &b));
        assert!(!is_signed_in(&table, "a", ""));
    }

    #[test]
    fn tokens_cannot_crowd_out_other_sessions() {
        let table = SessionTable::default();
        let owner = table.begin("owner", "own".into(), true).unwrap();
        let guest = table.begin("guest", "guest".into(), false).unwrap();
        for _ in 0..2 * SESSIONS_PER_TOKEN_MAX {
            table.begin("key", "own".into(), false).unwrap();
        }
        assert_eq!(lock(&table.sessions).len(), 2 + SESSIONS_PER_TOKEN_MAX);
        assert!(is_signed_in(&table, "guest", &guest));
        for token in 0..TOKEN_SESSIONS_MAX {
            table.begin("key", token.to_string(), false).unwrap();
        }
        assert_eq!(lock(&table.sessions).len(), 1 + TOKEN_SESSIONS_MAX);
        assert!(is_signed_in(&table, "owner", &owner));
    }
}
