//! The error type of history queries.

use cellfs_base::calendar;
use cellfs_base::path::VolumePath;
use cellfs_control::failure::CommandError;
use cellfs_model::record::RecordError;

/// A failed history query. The caller adds a hint for the user.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// The records could not be read.
    #[error(transparent)]
    Records(#[from] RecordError),
    /// The path has never existed.
    #[error("there is no {0} and there never was")]
    NoPath(VolumePath),
    /// The path does not exist now.
    #[error("there is no {0} now")]
    NotNow(VolumePath),
    /// The path exists, so a restore needs a revision.
    #[error("{} exists, so there is no deleted version to bring back", if .0.is_root() { "the folder".to_owned() } else { .0.to_string() })]
    NotDeleted(VolumePath),
    /// The kept history has no deletion at the path.
    #[error("the history has no deleted file or directory at {0}")]
    NoDeletion(VolumePath),
    /// The path did not exist at the requested time.
    #[error("there was no {path} at {when}")]
    NotThen {
        /// The path.
        path: VolumePath,
        /// The time as given by the user.
        when: String,
    },
    /// The text is not a time, commit, branch or tag.
    #[error("{0:?} is not a time, commit, branch or tag")]
    NoSpec(String),
    /// The prefix matches several commits.
    #[error("several commits begin with {spec}: {}", ids.join(", "))]
    Ambiguous {
        /// The given prefix.
        spec: String,
        /// Some of the matching ids.
        ids: Vec<String>,
    },
    /// The time is before the first commit.
    #[error("nothing was written before {}", calendar::format_utc(*.first))]
    BeforeFirst {
        /// When the first commit was made, in seconds since 1970.
        first: i64,
    },
    /// The time is before the cut of the history, and no kept snapshot has its state.
    #[error(
        "that time is older than the retention policy: the history is complete from {}{}",
        calendar::format_utc(*.from),
        snapshot.map(|snapshot| format!(", and the snapshot before that time is from {}", calendar::format_utc(snapshot))).unwrap_or_default()
    )]
    Expired {
        /// The time of the cut, in seconds since 1970.
        from: i64,
        /// The time of the latest earlier snapshot.
        snapshot: Option<i64>,
    },
    /// The kept history has no such commit or path.
    #[error("{what} is unknown, or older than the retention policy: the history is complete from {}", calendar::format_utc(*.from))]
    UnknownOrExpired {
        /// The commit or path.
        what: String,
        /// The time of the cut, in seconds since 1970.
        from: i64,
    },
    /// A commit from a wrong clock may have been made before or after the time.
    #[error(
        "a clock was wrong between {} and {}, so the state at a time in that period is unknown; \
         name a commit from `cellfs log`, or a time outside the period",
        calendar::format_utc(*.from),
        calendar::format_utc(*.until)
    )]
    UnreliableTime {
        /// The start of the period, in seconds since 1970.
        from: i64,
        /// The end of the period.
        until: i64,
    },
    /// The time is in the future.
    #[error("{0:?} is in the future")]
    Future(String),
    /// The volume has no commits.
    #[error("nothing was written yet")]
    Empty,
    /// The path has no conflict to resolve.
    #[error("there is no conflict at {0}")]
    NoConflict(VolumePath),
    /// The request concerns a file, but the conflict is that of a whole store.
    #[error("the conflict is that of the store /{0}, which can only be settled as a whole")]
    UnsettledStore(VolumePath),
    /// The path names a conflict copy instead of the original.
    #[error("{copy} is a conflict copy of {of}")]
    IsCopy {
        /// The path.
        copy: VolumePath,
        /// The original's path.
        of: VolumePath,
    },
    /// No version matches the selection.
    #[error("{take} is not a version of {path}; choose from: {}", have.join(", "))]
    NoVersion {
        /// The path.
        path: VolumePath,
        /// The requested version.
        take: String,
        /// The available versions.
        have: Vec<String>,
    },
    /// The selected node wrote several of the versions.
    #[error("several versions of {path} fit {take}: {}", have.join(", "))]
    ManyVersions {
        /// The path.
        path: VolumePath,
        /// The requested version.
        take: String,
        /// The paths of the matching versions.
        have: Vec<String>,
    },
    /// The path is now a directory.
    #[error("{0} is a directory now")]
    IsDirectory(VolumePath),
    /// A required directory is now a file.
    #[error("{0} is not a directory now")]
    NotDirectory(VolumePath),
    /// The operation does not apply to a directory.
    #[error("{0} is a directory")]
    NotFile(VolumePath),
    /// The path is the reserved name `.cellfs`.
    #[error("{0} is a reserved name")]
    ReservedName(VolumePath),
}

impl From<HistoryError> for CommandError {
    fn from(e: HistoryError) -> Self {
        const LOG: &str = "cellfs log lists what was changed, and when";
        let f = Self::failed(&e);
        let word = |p: &VolumePath| p.for_shell();
        match &e {
            HistoryError::NoPath(_)
            | HistoryError::BeforeFirst { .. }
            | HistoryError::Empty
            | HistoryError::Expired { .. }
            | HistoryError::UnknownOrExpired { .. } => f.hint(LOG),
            HistoryError::NotNow(p) => f.hint(format!("see its history: cellfs log {}", word(p))),
            HistoryError::NotDeleted(_) => f.hint(
                "add --at previous or --at TIME for an earlier state; `cellfs deleted` lists the deleted files",
            ),
            HistoryError::NoDeletion(_) => f.hint("`cellfs deleted` lists the deleted files"),
            HistoryError::NotThen { path, .. } => {
                f.hint(format!("see when it existed: cellfs log {}", word(path)))
            }
            HistoryError::NoSpec(_) => {
                f.hint("times are like 2026-11-21T10:00+01:00 or 10min; commits are in cellfs log")
            }
            HistoryError::Ambiguous { .. } => {
                f.hint("give more of the commit's id: cellfs log --json")
            }
            HistoryError::Future(_) => f.hint("use main for the current state"),
            HistoryError::NoConflict(_) => f.hint("cellfs conflicts"),
            HistoryError::UnsettledStore(store) => f.hint(format!("cellfs resolve {} --take NODE", word(store))),
            HistoryError::IsCopy { copy, of } => {
                f.hint(format!("cellfs resolve {} --take {}", word(of), word(copy)))
            }
            HistoryError::NoVersion { path, .. } | HistoryError::ManyVersions { path, .. } => f
                .hint(format!(
                    "cellfs resolve {} --take COPY, one of those that cellfs conflicts lists",
                    word(path)
                )),
            HistoryError::IsDirectory(p) | HistoryError::NotDirectory(p) => {
                f.hint(format!("give the blocking entry /{p} another name"))
            }
            HistoryError::NotFile(p) => f.hint(format!("cellfs log {}", word(p))),
            HistoryError::ReservedName(_) => f.hint("copy the files you need with cp"),
            _ => f,
        }
    }
}
