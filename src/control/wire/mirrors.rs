//! Messages about mirrors.

use serde::{Deserialize, Serialize};

use crate::base::id::VolumeName;

/// Text with credentials, which `Debug` does not show.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretText(pub String);

impl std::fmt::Debug for SecretText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

/// Adds a mirror, or replaces the mirror with the same volume and URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddMirrorRequest {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// The URL, possibly with credentials.
    pub url: SecretText,
    /// Whether the volume takes the server's commits.
    pub pull: bool,
    /// Whether the server gets the volume's commits.
    pub push: bool,
    /// The branch on the server, if its name differs from the default branch.
    pub branch: Option<String>,
    /// The secret of webhooks. Without one, the mirror keeps its secret or gets a random one.
    pub secret: Option<SecretText>,
}

/// The result of adding or removing a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorChange {
    /// The mirror.
    #[serde(flatten)]
    pub mirror: MirrorStatus,
    /// The secret of webhooks, after adding a mirror that pulls.
    pub secret: Option<SecretText>,
    /// The names of the members that get the change later.
    pub unconfirmed: Vec<String>,
    /// Why a cut of the history stops the added mirror, or may stop it.
    #[serde(default)]
    pub note: Option<String>,
}

/// A mirror and its state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorStatus {
    /// A short id, equal on all nodes.
    pub id: String,
    /// The volume's name.
    pub volume: String,
    /// The URL without credentials.
    pub url: String,
    /// Whether the volume takes the server's commits.
    pub pull: bool,
    /// Whether the server gets the volume's commits.
    pub push: bool,
    /// The branch on the server, if one was given.
    pub branch: Option<String>,
    /// `waiting` for the first round, `ok` or `failing`.
    pub state: String,
    /// The name of the node that works on the mirror.
    pub node: Option<String>,
    /// The server's branch after the last successful round.
    pub commit: Option<String>,
    /// Why the last round failed, or what a successful round left out.
    pub message: Option<String>,
}
