//! Merge drivers: three-way merges of file content.
//!
//! `.gitattributes` selects the driver by path (`merge=NAME`).
//!
//! Invariant: the result depends only on the input bytes. Drivers never panic and never read a
//! clock, a setting or a file. A result contains the changes of both sides; without a result the
//! versions are kept separately. A past state is merged again when it is read, so no result of a
//! released version of the [`MergeRules`] may ever change. A merge of TOML starts a thread, for its stack,
//! and heavy merges share one, for their memory.

pub mod attributes;
mod diff_bounds;
pub(crate) mod entries;
mod heavy;
#[cfg(test)]
mod item_tests;
mod items;
mod json_source;
pub(crate) mod lines;
#[cfg(test)]
mod meaning_tests;
mod parsed;
mod saved_form;
mod sequence;
#[cfg(test)]
mod size_tests;
mod structured;
#[cfg(test)]
mod tests;
pub(crate) mod toml;
pub(crate) mod value;
pub(crate) mod yaml;
mod yaml_aliases;

use std::panic::{AssertUnwindSafe, catch_unwind};

use bstr::ByteSlice;
use cellfs_base::format::MergeRules;

use crate::frozen::merge_v2;

/// Larger files are not merged.
pub const BYTES_MAX: usize = 1 << 20;
/// As in git, a NUL within this many leading bytes marks a file as binary.
const SNIFF_BYTES: usize = 8000;
/// TOML's parser allows 80 nested inline tables, each below a key of 80 parts, and recurses for each of these levels.
const TOML_STACK_BYTES: usize = 64 << 20;

/// A strategy for merging concurrent versions of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum MergeDriver {
    /// Merges by line. If changes overlap, the latest version keeps the name and the rest become
    /// conflict copies.
    #[default]
    Text,
    /// Like `Text`, but a result that breaks the format of the inputs is a conflict. A file gets this
    /// driver if no attribute names another.
    CheckedText(TextFormat),
    /// Like `Text`, but concatenates overlapping changes, earlier side first.
    Union,
    /// Last writer wins. Earlier versions remain only in history.
    Lww,
    /// Never merges. Every version is kept.
    Binary,
    /// Like `Text`, falling back to a merge by object keys.
    Json,
    /// Like `Text`, falling back to a merge by keys and tables.
    Toml,
    /// Like `Text`, falling back to a merge by block mapping keys.
    Yaml,
    /// An unrecognized driver name. Treated like `Binary` to avoid data loss.
    Unknown(String),
}

/// A format that a merge by lines can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TextFormat {
    /// JSON, also with comments.
    Json,
    /// TOML.
    Toml,
    /// YAML.
    Yaml,
}

impl TextFormat {
    fn merge_lines(self, rules: MergeRules, texts: [&[u8]; 3]) -> Option<Vec<u8>> {
        let merge: MergeFn = match self {
            Self::Json => structured::merge_lines::<json_source::JsonFormat>,
            Self::Toml => structured::merge_lines::<toml::TomlFormat>,
            Self::Yaml => structured::merge_lines::<yaml::YamlFormat>,
        };
        saved_form::merge_plain(texts, |texts| merge(rules, texts))
    }
}

/// Merges the earlier side, the base and the later side.
type MergeFn = fn(MergeRules, [&[u8]; 3]) -> Option<Vec<u8>>;

/// Valid values of the `merge` attribute.
pub const NAMES: [&str; 7] = ["text", "union", "lww", "binary", "json", "toml", "yaml"];

impl MergeDriver {
    /// Returns the driver called `name`.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        match name {
            "text" => Self::Text,
            "union" => Self::Union,
            "lww" => Self::Lww,
            "binary" => Self::Binary,
            "json" => Self::Json,
            "toml" => Self::Toml,
            "yaml" => Self::Yaml,
            other => Self::Unknown(other.to_owned()),
        }
    }

    /// Returns the driver of a file for which no attribute names one.
    #[must_use]
    pub fn for_path(path: &[u8]) -> Self {
        let extension = path.rsplit_once_str(".").unwrap_or_default().1;
        match &extension.to_ascii_lowercase()[..] {
            b"toml" => Self::CheckedText(TextFormat::Toml),
            b"yaml" | b"yml" => Self::CheckedText(TextFormat::Yaml),
            // JSON has many extensions, and no other text parses as JSON by chance.
            _ => Self::CheckedText(TextFormat::Json),
        }
    }

    /// Merges by the latest rules; see [`Self::merge_under`].
    #[must_use]
    pub fn merge(&self, a: &[u8], base: &[u8], b: &[u8]) -> Option<Vec<u8>> {
        self.merge_under(MergeRules::LATEST, a, base, b)
    }

    /// Merges `a` (the earlier side) and `b` against `base`. Returns `None` on conflict.
    /// [`MergeDriver::Lww`] needs no base and is handled by the caller.
    #[must_use]
    pub fn merge_under(
        &self,
        rules: MergeRules,
        a: &[u8],
        base: &[u8],
        b: &[u8],
    ) -> Option<Vec<u8>> {
        if ![a, base, b].into_iter().all(is_text) {
            return None;
        }
        if [a, base, b].into_iter().any(|text| self.is_heavy(text)) {
            let driver = self.clone();
            let texts = [a, base, b].map(<[u8]>::to_vec);
            let merge = move || driver.merge_texts(rules, &texts[0], &texts[1], &texts[2]);
            // Without that thread, a conflict would differ from the result on other nodes.
            if let Some(merged) = heavy::run(merge) {
                return merged;
            }
        }
        self.merge_texts(rules, a, base, b)
    }

    /// Returns whether the parsed value of a text may take tens of MiB.
    fn is_heavy(&self, text: &[u8]) -> bool {
        const LIGHT_BYTES_MAX: usize = 32 << 10;
        const LIGHT_WEIGHT_MAX: usize = 16 << 10;
        match self {
            // Any text may be JSON, but few have many of its signs.
            Self::CheckedText(TextFormat::Json) => structured::weigh_signs(text) > LIGHT_WEIGHT_MAX,
            Self::CheckedText(_) | Self::Json | Self::Toml | Self::Yaml => {
                text.len() > LIGHT_BYTES_MAX
            }
            Self::Text | Self::Union | Self::Lww | Self::Binary | Self::Unknown(_) => false,
        }
    }

    fn merge_texts(&self, rules: MergeRules, a: &[u8], base: &[u8], b: &[u8]) -> Option<Vec<u8>> {
        // A parser bug would otherwise block the view on every node. Treat a panic as a
        // deterministic conflict.
        let merge = || {
            catch_unwind(AssertUnwindSafe(|| match rules {
                MergeRules::V2 => merge_v2::merge(self, a, base, b),
                MergeRules::V3 | MergeRules::V4 => self.merge_saved_forms(rules, [a, base, b]),
            }))
            .ok()
            .flatten()
        };

        let is_toml = matches!(self, Self::Toml | Self::CheckedText(TextFormat::Toml));
        if !is_toml || ![a, base, b].iter().any(|text| text.contains(&b'{')) {
            return merge();
        }
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("merge-toml".to_owned());
            match thread
                .stack_size(TOML_STACK_BYTES)
                .spawn_scoped(scope, merge)
            {
                Ok(thread) => thread.join().ok().flatten(),
                // A conflict would differ from the result on other nodes.
                Err(_) => merge(),
            }
        })
    }

    /// Merges under version 3 or later, which merge the form of a text apart from its lines.
    fn merge_saved_forms(&self, rules: MergeRules, texts: [&[u8]; 3]) -> Option<Vec<u8>> {
        let merge: MergeFn = match self {
            // As in git, the end of the last line is part of that line.
            Self::Text => {
                return saved_form::merge_plain(texts, |texts| lines::merge(rules, texts));
            }
            Self::CheckedText(format) => return format.merge_lines(rules, texts),
            Self::Union => lines::union,
            Self::Json => structured::merge::<json_source::JsonFormat>,
            Self::Toml => structured::merge::<toml::TomlFormat>,
            Self::Yaml => structured::merge::<yaml::YamlFormat>,
            Self::Lww | Self::Binary | Self::Unknown(_) => return None,
        };
        saved_form::merge_plain(texts, |texts| {
            saved_form::merge_whole_lines(texts, |texts| merge(rules, texts))
        })
    }
}

fn is_text(bytes: &[u8]) -> bool {
    bytes.len() <= BYTES_MAX && !bytes.iter().take(SNIFF_BYTES).any(|b| *b == 0)
}
