//! The conditions of a request on the current version of a file, evaluated as in RFC 9110.

use serde::{Deserialize, Serialize};

/// How entity tags are compared. Only a weak comparison accepts a tag that starts with `W/`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TagComparison {
    Strong,
    Weak,
}

/// The conditions of a request. Tags have no quotes; a weak tag starts with `W/`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestConditions {
    /// The tags of `If-Match`.
    pub if_match: Option<Vec<String>>,
    /// The tags of `If-None-Match`.
    pub if_none_match: Option<Vec<String>>,
    /// `If-Unmodified-Since`, in seconds since 1970.
    pub unmodified_since: Option<i64>,
    /// `If-Modified-Since`, in seconds since 1970. Applies to reads only.
    pub modified_since: Option<i64>,
}

/// The result of evaluating [`RequestConditions`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConditionVerdict {
    /// Every condition holds.
    Proceed,
    /// The file is not the version that the client expects.
    Changed,
    /// The file is a version that the client has already, or excludes.
    Unchanged,
}

impl RequestConditions {
    /// Returns whether the tags permit a change of something that has the tag `current`, or is missing.
    #[must_use]
    pub fn permit_write(&self, current: Option<&str>) -> bool {
        self.evaluate(current.map(|tag| (tag, None))) == ConditionVerdict::Proceed
    }

    /// Evaluates the conditions for a file's tag and modification time, or for a missing file.
    #[must_use]
    pub fn evaluate(&self, current: Option<(&str, Option<i64>)>) -> ConditionVerdict {
        let names_current = |tags: &[String], comparison: TagComparison| {
            let Some((current, _)) = current else {
                return false;
            };
            let accepts_weak = comparison == TagComparison::Weak;
            let is_weak_match = |tag: &str| accepts_weak && tag.strip_prefix("W/") == Some(current);
            tags.iter()
                .any(|tag| tag == "*" || tag == current || is_weak_match(tag))
        };
        let is_newer_than = |since: Option<i64>| Some(current?.1? > since?);
        let is_changed = match &self.if_match {
            Some(tags) => !names_current(tags, TagComparison::Strong),
            None => is_newer_than(self.unmodified_since) == Some(true),
        };
        let is_unchanged = match &self.if_none_match {
            Some(tags) => names_current(tags, TagComparison::Weak),
            None => is_newer_than(self.modified_since) == Some(false),
        };
        match (is_changed, is_unchanged) {
            (true, _) => ConditionVerdict::Changed,
            (false, true) => ConditionVerdict::Unchanged,
            (false, false) => ConditionVerdict::Proceed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ConditionVerdict::{Changed, Proceed, Unchanged};
    use super::*;

    #[test]
    fn tags_outrank_dates_and_weak_tags_never_permit_a_write() {
        let tags =
            |list: &str| (!list.is_empty()).then(|| list.split(',').map(Into::into).collect());
        for (if_match, if_none_match, since, present, missing) in [
            ("", "", None, Proceed, Proceed),
            ("x,v1", "", Some(9), Proceed, Changed),
            ("W/v1", "", None, Changed, Changed),
            ("*", "", None, Proceed, Changed),
            ("", "*", None, Unchanged, Proceed),
            ("", "W/v1", None, Unchanged, Proceed),
            ("", "v2", Some(10), Proceed, Proceed),
            ("", "", Some(9), Changed, Proceed),
            ("", "", Some(10), Unchanged, Proceed),
        ] {
            let conditions = RequestConditions {
                if_match: tags(if_match),
                if_none_match: tags(if_none_match),
                unmodified_since: since,
                modified_since: since,
            };
            let verdicts =
                [Some(("v1", Some(10))), None].map(|current| conditions.evaluate(current));
            assert_eq!(verdicts, [present, missing], "{conditions:?}");
        }
    }
}
