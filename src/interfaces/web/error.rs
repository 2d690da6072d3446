//! Why a page cannot be shown or an action was refused, in words for the person at the page.

use std::fmt::Display;

use cellfs_control::failure::{CommandError, CommandExitCode};
use cellfs_services::files::FilesError;
use cellfs_volume::fs::by_path::PathRefusal;
use hyper::StatusCode;
use maud::{Markup, html};

use super::widgets::sentence;
use crate::api::form::FormError;
use crate::api::status_of;

pub(super) type PageResult<T> = Result<T, PageError>;

/// A refusal or failure, with what the person can do about it.
#[derive(Debug)]
pub(super) struct PageError {
    pub(super) status: StatusCode,
    what: String,
    hint: Option<String>,
}

impl PageError {
    pub(super) fn new(status: StatusCode, what: impl Display) -> Self {
        Self {
            status,
            what: what.to_string(),
            hint: None,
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

    /// Renders the message. The script copies this element beside the form that has failed.
    pub(super) fn to_markup(&self) -> Markup {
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
                    .hint("nothing was done. Look at the file again")
            }
            FilesError::Path(PathRefusal::NotFound(_)) => {
                plain.hint("if it was deleted, History can bring it back")
            }
            FilesError::Path(PathRefusal::Exists(_)) => plain.hint("choose another name"),
            FilesError::Limit(refusal) => plain.hint(refusal.hint()),
            FilesError::BeforeFirstState => plain.hint("choose a later time"),
            _ => plain,
        }
    }
}
