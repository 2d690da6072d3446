//! Explains the failures of a round that come from a cut of the volume's history. Pure.

use super::remote::MirrorError;

/// The start of each explanation.
pub const CUT_CAUSE: &str = "the retention policy has cut the volume's history";

const PUSH_ADVICE: &str = "the server refuses commits whose parents are gone. Run `git config \
    receive.shallowUpdate true` on the server, or push to it first from a complete clone that has \
    a commit that the pruning has kept";
const PULL_ADVICE: &str = "the server's branch builds on removed commits, so a merge could bring \
    deleted files back. Rebase its new commits on a commit that the volume has, or mirror the \
    server into another volume with --volume NAME";

/// Words of git and of the volume, each with what they mean after a cut.
const SYMPTOMS: [(&str, &str); 3] = [
    ("shallow update not allowed", PUSH_ADVICE),
    ("refusing to merge unrelated histories", PULL_ADVICE),
    ("older than the retention policy", PULL_ADVICE),
];

/// Names the cut as the cause of an error, if the error is one that a cut causes.
#[must_use]
pub fn explain(error: MirrorError) -> MirrorError {
    match SYMPTOMS
        .iter()
        .find(|(symptom, _)| error.0.contains(*symptom))
    {
        Some((_, advice)) => MirrorError(format!("{CUT_CAUSE}, and {advice}")),
        None => error,
    }
}

/// Returns whether a message comes from [`explain`].
#[must_use]
pub fn is_caused_by_cut(message: &str) -> bool {
    message.starts_with(CUT_CAUSE)
}
