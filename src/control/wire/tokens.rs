//! The messages of `cellfs token` and `cellfs invite --read-only`.

use serde::{Deserialize, Serialize};

use crate::base::access::AccessRights;
use crate::base::id::VolumeName;
use crate::base::path::VolumePath;

/// A request about the cell's tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub enum TokenRequest {
    /// Creates a token.
    Create(NewTokenRequest),
    /// Lists the tokens.
    List,
    /// Revokes a token.
    Revoke {
        /// The token's name.
        name: String,
    },
}

/// The parameters of a new token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewTokenRequest {
    /// The token's name.
    pub name: String,
    /// What the token may do.
    pub rights: AccessRights,
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// Whether the token is valid for every volume instead.
    pub all_volumes: bool,
    /// The file or directory that confines the token.
    pub path: VolumePath,
    /// The lifetime in seconds, or `None` for no limit.
    pub expires_s: Option<u64>,
}

/// A token without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSummary {
    /// The token's name.
    pub name: String,
    /// What the token may do.
    pub rights: AccessRights,
    /// The volume. Null for all volumes.
    pub volume: Option<VolumeName>,
    /// The file or directory that confines the token. Empty for the whole volume.
    pub path: VolumePath,
    /// The Unix time of the creation.
    pub created: i64,
    /// The Unix time of the expiry, if any.
    pub expires: Option<i64>,
    /// The id of the node that created the token.
    pub node: String,
    /// `valid`, `expired`, `revoked`, or `void` if that node was forgotten.
    pub state: String,
}

/// The response to a [`TokenRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenResponse {
    /// All tokens, or the created or revoked token.
    pub tokens: Vec<TokenSummary>,
    /// The secret of a new token.
    pub secret: Option<String>,
    /// The names of the members that get the change when they reconnect.
    pub unreached: Vec<String>,
    /// The names of the members whose release has no named tokens.
    pub outdated: Vec<String>,
    /// Whether the volume or path of a new token does not exist yet.
    pub is_scope_missing: bool,
}

/// A ticket for read-only members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOnlyTicket {
    /// The ticket line, or only the token.
    pub ticket: String,
    /// The names of the members whose release refuses connections of read-only members.
    pub outdated: Vec<String>,
}
