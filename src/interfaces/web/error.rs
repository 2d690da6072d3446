//! Why a page cannot be shown or an action was refused, in words for the person at the page.

use std::fmt::Display;

use cellfs_base::path::VolumePath;
use cellfs_control::failure::{CommandError, CommandExitCode};
use cellfs_files::FilesError;
use cellfs_volume::fs::by_path::PathRefusal;
use hyper::StatusCode;
use maud::{Html, html};

use super::widgets::{sentence, visible_text};
use crate::api::form::FormError;
use crate::api::status_of;

pub(super) type PageResult<T> = Result<T, PageError>;

/// A refusal or failure, with what the person can do about it.
#[derive(Debug)]
pub(super) struct PageError {
    pub(super) status: StatusCode,
    what: String,
    hint: Option<String>,
    /// The volume exists, but this node does not store it.
    is_elsewhere: bool,
}

impl PageError {
    pub(super) fn new(status: StatusCode, what: impl Display) -> Self {
        Self {
            status,
            what: what.to_string(),
            hint: None,
            is_elsewhere: false,
        }
    }

    pub(super) fn invalid(what: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, what)
    }

    pub(super) fn forbidden(what: impl Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, what)
    }

    pub(super) fn hint(mut self, hint: impl Display) -> Self {
        self.hint = Some(hint.to_string());
        self
    }

    /// Removes what a guest is not to learn: the directories above the shared one, and the owner's remedies.
    pub(super) fn for_guest(self, shared: &VolumePath) -> Self {
        if self.is_elsewhere {
            return Self::new(self.status, "this machine does not store the shared files")
                .hint("ask the person who sent you the link for the address of one that does");
        }
        if self.status == StatusCode::NOT_FOUND {
            return Self::new(self.status, "this file is not there, or no longer")
                .hint("ask the person who sent you the link");
        }
        let what = self.what.replacen(&format!("/{shared}/"), "", 1);
        Self { what, ..self }
    }

    /// Returns the message for a client that is no browser.
    pub(super) fn to_text(&self) -> String {
        let hint = self.hint.as_ref().map(|hint| format!(": {hint}"));
        let line = format!("{}{}", self.what, hint.unwrap_or_default());
        visible_text(line.as_bytes()) + "\n"
    }

    /// Renders the message. The script copies this element beside the form that has failed.
    pub(super) fn to_markup(&self) -> Html {
        html! {
            div.notice.red.problem role="alert" {
                p { strong { (sentence(&self.what)) } }
                @if let Some(hint) = &self.hint { p { (sentence(hint)) } }
            }
        }
    }
}

impl From<CommandError> for PageError {
    fn from(failure: CommandError) -> Self {
        let status = match failure.code {
            CommandExitCode::Usage => StatusCode::BAD_REQUEST,
            CommandExitCode::Refused => StatusCode::FORBIDDEN,
            CommandExitCode::Failed => StatusCode::CONFLICT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self {
            hint: failure.hint,
            ..Self::new(status, failure.what)
        }
    }
}

impl From<FormError> for PageError {
    fn from(error: FormError) -> Self {
        Self::invalid(error).hint("nothing was stored")
    }
}

impl From<FilesError> for PageError {
    fn from(error: FilesError) -> Self {
        let plain = Self::new(status_of(&error), &error);
        match error {
            FilesError::Node(failure) => failure.into(),
            FilesError::Path(PathRefusal::ConditionFailed(path, _)) => {
                Self::new(plain.status, format!("/{path} has changed in the meantime"))
                    .hint("nothing was done. Look at it again")
            }
            FilesError::Path(PathRefusal::NotFound(_)) => {
                plain.hint("if it was deleted, History can bring it back")
            }
            FilesError::Path(PathRefusal::Exists(_)) => plain.hint("choose another name"),
            FilesError::PathTooLong => plain.hint("use shorter names, or fewer directories"),
            FilesError::VolumeElsewhere(..) | FilesError::VolumeUnreachable(..) => Self {
                is_elsewhere: true,
                ..plain
            },
            FilesError::LinkFull(_) => plain.hint("nothing was stored. Ask for a new link"),
            FilesError::LevelMissed(_) => plain.hint("do not repeat the change. Keep your own copy of new files until the other machines are back"),
            FilesError::Limit(refusal) => plain.hint(refusal.hint()),
            FilesError::BeforeFirstState => plain.hint("choose a later time"),
            _ => plain,
        }
    }
}
