//! Decides what a token permits.
//!
//! The named tokens of the cell come from the settings. The tokens of `cellfs volume url` derive from the node's
//! [`own`]. An SSH key stands in for the token that it is attached to.

mod address;
pub mod allowance;
pub mod bindings;
pub mod commands;
pub mod links;
pub mod named;
pub mod own;
pub mod passwords;
mod paths;
pub mod reach;
pub mod ssh_keys;

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::{Arc, RwLock};

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::clock;
use cellfs_base::config::NodeOptions;
use cellfs_base::id::NodeId;
use cellfs_base::sync::{read_lock, write_lock};

use self::named::{NamedToken, SECRET_PREFIX, TokenHash, TokenIndex, hash_secret};
use self::own::{OwnToken, OwnTokens};
use self::passwords::GuessLimits;
use crate::members::MemberService;
use crate::settings::SettingsService;
use crate::volumes::VolumeService;

/// Creates tokens, and decides what they permit.
pub struct TokenService {
    /// The options with which the node has started.
    pub options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) volumes: Arc<VolumeService>,
    /// The secrets against which this node checks tokens.
    pub secrets: AccessTokens,
}

impl fmt::Debug for TokenService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenService").finish_non_exhaustive()
    }
}

/// The tokens that the node accepts.
pub struct AccessTokens {
    own: OwnTokens,
    /// Rebuilt by the first request after the settings change.
    named: RwLock<TokenIndex>,
    /// Signs the credentials of SSH sessions and of unlocked links, which thus are valid in this process only.
    session_key: [u8; 32],
    guesses: GuessLimits,
}

// Not derived, so that no secret reaches a log.
impl fmt::Debug for AccessTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessTokens").finish_non_exhaustive()
    }
}

/// Returns bytes from the operating system's secure random source.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|e| io::Error::other(e.to_string()))?;
    Ok(bytes)
}

/// Returns the time in seconds since 1970.
pub fn now_s() -> i64 {
    clock::now_ns() / 1_000_000_000
}

impl AccessTokens {
    /// Loads the node's own tokens, or generates and saves new ones.
    pub(crate) fn load_or_create(path: &Path) -> io::Result<Self> {
        Ok(Self {
            own: OwnTokens::load_or_create(path)?,
            named: RwLock::default(),
            session_key: random_bytes()?,
            guesses: GuessLimits::default(),
        })
    }
}

impl TokenService {
    /// Returns what a token permits now, or `None` if the token is not valid. Does not block. A
    /// request that takes long asks again before it changes anything.
    pub fn authorize(&self, token: &str) -> Option<AccessGrant> {
        let mut grant = match self.secrets.own.find(token) {
            Some((own, volume)) => AccessGrant {
                volume,
                ..AccessGrant::unscoped(&self.options.name, self.rights_of(own))
            },
            None => match self.verify_credential(token) {
                Some(secret) if secret.starts_with(SECRET_PREFIX) => {
                    self.find_named(&hash_secret(secret), |link| link.grant.clone())?
                }
                Some(fingerprint) => self.authorize_key(fingerprint)?,
                None => self.authorize_named(&hash_secret(token))?,
            },
        };
        // The holder of an address learns from the gateway that its volume was removed.
        if grant.is_named && self.is_of_removed_volume(&grant) {
            return None;
        }
        // The node's own tokens and the keys in its settings have no record.
        grant
            .created
            .get_or_insert_with(|| self.secrets.own.created());
        if self.members.is_read_only {
            grant.rights = AccessRights::Read;
            grant.is_node_read_only = true;
        }
        Some(grant)
    }

    /// Returns the secret of one of the node's own tokens.
    pub fn own_secret(&self, token: OwnToken) -> String {
        self.secrets.own.secret(token)
    }

    /// The token of a node has no more rights than that node.
    fn rights_of(&self, token: OwnToken) -> AccessRights {
        match token {
            OwnToken::Write if self.members.is_read_only => AccessRights::Read,
            OwnToken::Write if self.members.refuse_if_writer().is_ok() => AccessRights::Admin,
            OwnToken::Write => AccessRights::Write,
            OwnToken::Read => AccessRights::Read,
        }
    }

    fn authorize_named(&self, hash: &TokenHash) -> Option<AccessGrant> {
        let grant = self.find_named(hash, |token| token.grant.clone());
        grant.filter(|grant| !grant.terms.has_password)
    }

    /// Reads from the named token with this hash, if it is valid.
    fn find_named<T>(&self, hash: &TokenHash, read: impl FnOnce(&NamedToken) -> T) -> Option<T> {
        // A former member hears of no further revocation.
        if !self.members.peers()?.is_member(self.members.id()) {
            return None;
        }
        let mut index = read_lock(&self.secrets.named);
        if !index.is_current(&self.settings.current()) {
            drop(index);
            // The snapshot is taken under the lock, so an older index never replaces a newer one.
            let mut outdated = write_lock(&self.secrets.named);
            *outdated = TokenIndex::new(&self.settings.current());
            drop(outdated);
            index = read_lock(&self.secrets.named);
        }
        let token = index.find(hash, now_s())?;
        self.is_trusted_creator(token.creator).then(|| read(token))
    }

    fn is_of_removed_volume(&self, grant: &AccessGrant) -> bool {
        grant
            .volume
            .as_ref()
            .is_some_and(|id| self.volumes.is_removed(id))
    }

    /// Whether the tokens that a node created count. A forgotten node may have been stolen.
    pub(crate) fn is_trusted_creator(&self, node: NodeId) -> bool {
        self.members
            .peers()
            .is_some_and(|p| p.is_member_or_left(node))
    }
}
