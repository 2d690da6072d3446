//! Declares and serves `cellfs mirror`.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::MirrorService;
use crate::base::id::VolumeName;
use crate::control::command;
use crate::control::table::CommandTable;

/// Text with credentials, which `Debug` does not show.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretText(pub String);

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Adds a mirror, or replaces the mirror with the same volume and URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddMirrorCommand {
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
command!(AddMirrorCommand, "add-mirror" => MirrorChange);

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

/// A mirror that holds a cut back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorHold {
    /// The mirror's id.
    pub id: String,
    /// The URL without credentials.
    pub url: String,
    /// The commit that the server has, or null if the node knows of none.
    pub commit: Option<String>,
}

impl fmt::Display for MirrorHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, url, commit } = self;
        write!(f, "mirror {id} ({url}) holds the cut back: ")?;
        match commit {
            Some(commit) => write!(f, "its server is at commit {commit:.10}")?,
            None => write!(f, "no round has found a commit on its server yet")?,
        }
        write!(f, ". To cut anyway: cellfs mirror remove {id}")
    }
}

/// Removes a mirror.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveMirrorCommand {
    /// The mirror's id or URL.
    pub mirror: SecretText,
}
command!(RemoveMirrorCommand, "remove-mirror" => MirrorChange);

impl MirrorService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, command| async move {
            this.add_mirror(command).await
        });
        table.add(self, |this, RemoveMirrorCommand { mirror }| async move {
            this.remove_mirror(mirror).await
        });
    }
}
