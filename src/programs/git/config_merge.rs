//! Merges two versions of a git configuration by their variables.
//!
//! Invariant: each variable of the result has the values of one side, unless git reads it as a list.
//! If the sides have set a variable differently, the later side wins and the other side's file stays
//! as a conflict copy. Threads: any.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::config::{ConfigLine, ConfigSection, GitConfig};
use super::directory::RepositoryResult;
use super::format::names_unknown_format;
use super::patch::TreePatch;
use super::sides::{RepositorySide, RepositorySides, for_both};

/// The variables to which each line adds a value, by the first part of the section's name.
const LISTS: [(&str, &[&str]); 14] = [
    ("blame", &["ignorerevsfile"]),
    ("credential", &["helper"]),
    ("http", &["extraheader"]),
    ("include", &["path"]),
    ("includeif", &["path"]),
    ("log", &["excludedecoration"]),
    ("notes", &["displayref", "rewriteref"]),
    ("push", &["pushoption"]),
    ("receive", &["hiderefs"]),
    ("remote", &["fetch", "push"]),
    ("submodule", &["active"]),
    ("transfer", &["hiderefs"]),
    ("uploadpack", &["hiderefs"]),
    ("url", &["insteadof", "pushinsteadof"]),
];

/// Names the lines that merge together: a variable, the upstream of a branch, or a section's comments.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ConfigUnit<'a> {
    section: &'a [u8],
    name: &'a [u8],
}

impl<'a> ConfigUnit<'a> {
    /// Returns `None` for a blank line.
    fn of(section: &'a [u8], line: &'a ConfigLine) -> Option<Self> {
        let name = match line.name.as_slice() {
            b"" if line.text.trim_ascii().is_empty() => return None,
            b"merge" if section.starts_with(b"branch.") => b"remote",
            name => name,
        };
        Some(Self { section, name })
    }

    fn is_list(self) -> bool {
        let kind = self.section.split(|byte| *byte == b'.').next();
        let mut lists = LISTS.iter();
        let list = lists.find(|(section, _)| Some(section.as_bytes()) == kind);
        let mut names = list.into_iter().flat_map(|(_, names)| *names);
        self.name.is_empty() || names.any(|name| name.as_bytes() == self.name)
    }
}

type ConfigUnits<'a> = BTreeMap<ConfigUnit<'a>, Vec<&'a ConfigLine>>;

fn list_units(config: &GitConfig) -> ConfigUnits<'_> {
    let mut units = ConfigUnits::new();
    for section in &config.sections {
        for line in &section.lines {
            if let Some(unit) = ConfigUnit::of(&section.name, line) {
                units.entry(unit).or_default().push(line);
            }
        }
    }
    units
}

/// Returns the name and the value of a variable, or the text of a comment.
fn meaning(line: &ConfigLine) -> (&[u8], Option<&[u8]>) {
    if line.name.is_empty() {
        return (b"", Some(line.text.trim_ascii()));
    }
    (&line.name, line.value.as_deref())
}

/// Returns the merged lines of a unit, or `None` if the sides disagree. The later side comes first.
fn merge_unit<'a>(
    unit: ConfigUnit<'_>,
    base: &[&'a ConfigLine],
    sides: [&[&'a ConfigLine]; 2],
) -> Option<Vec<&'a ConfigLine>> {
    let texts =
        |lines: &[&'a ConfigLine]| Vec::from_iter(lines.iter().map(|line| line.text.trim_ascii()));
    let meanings = |lines: &[&'a ConfigLine]| {
        let mut meanings = Vec::from_iter(lines.iter().map(|line| meaning(line)));
        meanings.sort_by_key(|(name, _)| *name);
        meanings
    };
    let side = RepositorySide::merge(&texts(base), &sides.map(texts))
        .or_else(|| RepositorySide::merge(&meanings(base), &sides.map(meanings)));
    if let Some(side) = side {
        return Some(sides[side].to_vec());
    }
    if !unit.is_list() {
        return None;
    }

    let in_base = BTreeSet::from_iter(meanings(base));
    let [in_later, in_earlier] = sides.map(|lines| BTreeSet::from_iter(meanings(lines)));
    let [mut kept, mut added] = sides.map(<[_]>::to_vec);
    kept.retain(|line| in_earlier.contains(&meaning(line)) || !in_base.contains(&meaning(line)));
    added.retain(|line| !in_later.contains(&meaning(line)) && !in_base.contains(&meaning(line)));
    Some([kept, added].concat())
}

/// Two configurations as one.
struct MergedConfig {
    text: Vec<u8>,
    /// The text lacks a change of the earlier side.
    is_conflict: bool,
}

/// Applies the changes of the `earlier` side to the text of the `later` side.
fn merge_configs(base: &GitConfig, later: &GitConfig, earlier: &GitConfig) -> MergedConfig {
    let units = [base, later, earlier].map(list_units);
    let mut is_conflict = false;
    // For each unit that changes, the lines that the result has yet to get.
    let mut pending = ConfigUnits::new();
    for unit in BTreeSet::from_iter(units.iter().flat_map(BTreeMap::keys)) {
        let lines = units.each_ref().map(|units| units.get(unit));
        let [base, later, earlier] = lines.map(|lines| lines.map_or(&[][..], Vec::as_slice));
        match merge_unit(*unit, base, [later, earlier]) {
            Some(lines) => _ = pending.insert(*unit, lines),
            None => is_conflict = true,
        }
    }

    let mut sections = Vec::new();
    for section in &later.sections {
        let mut kept = section.clone();
        kept.lines.clear();
        for line in &section.lines {
            let unit = ConfigUnit::of(&section.name, line);
            match unit.and_then(|unit| pending.get_mut(&unit)) {
                None => kept.lines.push(line.clone()),
                // A line that stays keeps its place, and a changed value takes that of the old one.
                Some(wanted) if wanted.first().is_some_and(|next| fits(next, line)) => {
                    kept.lines.push(wanted.remove(0).clone());
                }
                Some(_) => {}
            }
        }
        let is_emptied = kept.lines.len() < section.lines.len()
            && (kept.lines.iter()).all(|line| line.text.trim_ascii().is_empty());
        if !is_emptied || section.name.is_empty() {
            sections.push(kept);
        }
    }

    add_pending(&mut sections, pending, [earlier, later]);
    MergedConfig {
        text: GitConfig { sections }.encode(),
        is_conflict,
    }
}

/// Returns whether a wanted line can take the place of a line of the same unit.
fn fits(wanted: &ConfigLine, line: &ConfigLine) -> bool {
    !line.name.is_empty() || meaning(wanted) == meaning(line)
}

/// Adds the `pending` lines to the last section of their name, in the order of the `sources`. An included file can set any
/// variable, so no line moves above an include, and no include moves above a line.
fn add_pending<'a>(
    sections: &mut Vec<ConfigSection>,
    mut pending: ConfigUnits<'a>,
    sources: [&'a GitConfig; 2],
) {
    let names = sections.iter().map(|section| section.name.clone());
    let mut positions = BTreeMap::from_iter(names.zip(0..));
    for config in sources {
        let mut last_include = 0;
        for source in &config.sections {
            let is_include = source.name == b"include" || source.name.starts_with(b"includeif.");
            let units = source.lines.iter();
            let units = units.filter_map(|line| ConfigUnit::of(&source.name, line));
            let lines = Vec::from_iter(
                units
                    .filter_map(|unit| take_lines(&mut pending, unit, source))
                    .flatten(),
            );

            let position = positions.get(&source.name).copied();
            let position = position.filter(|position| !is_include && *position >= last_include);
            if !lines.is_empty() {
                let position = position.unwrap_or_else(|| {
                    sections.push(ConfigSection {
                        name: source.name.clone(),
                        header: source.header.clone(),
                        // An empty line ends the header's line.
                        lines: vec![ConfigLine::default()],
                    });
                    sections.len() - 1
                });
                positions.insert(source.name.clone(), position);
                sections[position].lines.extend(lines.into_iter().cloned());
            }
            if is_include {
                last_include = last_include.max(positions.get(&source.name).copied().unwrap_or(0));
            }
        }
    }
}

/// Takes the pending lines of a unit up to the last one that `source` has.
fn take_lines<'a>(
    pending: &mut ConfigUnits<'a>,
    unit: ConfigUnit<'a>,
    source: &ConfigSection,
) -> Option<Vec<&'a ConfigLine>> {
    let lines = pending.get_mut(&unit)?;
    let is_in_source = |line: &&ConfigLine| source.lines.iter().any(|own| std::ptr::eq(own, *line));
    let last = lines.iter().rposition(is_in_source)?;
    Some(lines.drain(..=last).collect())
}

/// Plans the configuration at `path`, and returns its merged text.
pub(super) fn merge(
    repo: &RepositorySides<'_>,
    path: &[u8],
    patch: &mut TreePatch,
) -> RepositoryResult<Arc<Vec<u8>>> {
    let versions = repo.versions(path)?;
    let texts = for_both(|side| repo.sides[side].read(path))?;
    if let Some(side) = versions.merge() {
        return Ok(texts[side].clone());
    }
    let later = versions.later_side();
    let entries = [later, later.other()].map(|side| versions.sides[side].as_ref());
    let [Some(later_entry), Some(earlier_entry)] = entries else {
        return Ok(texts[later].clone());
    };

    let base = GitConfig::parse(&repo.base.read(path)?).unwrap_or_default();
    let merged = match [later, later.other()].map(|side| GitConfig::parse(&texts[side])) {
        [Some(later), Some(earlier)] => Some(merge_configs(&base, &later, &earlier)),
        _ => None,
    };
    // One side's extension can need the version that the other side has left.
    let merged = merged.filter(|merged| !names_unknown_format(&merged.text));
    let merged = merged.unwrap_or_else(|| MergedConfig {
        text: texts[later].to_vec(),
        is_conflict: true,
    });

    if merged.is_conflict {
        patch.keep_as_copy(earlier_entry);
    }
    patch.set_version(repo.full_path(path), merged.text.clone(), later_entry);
    Ok(Arc::new(merged.text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the merged text, and whether it lacks a change.
    fn merged(base: &str, later: &str, earlier: &str) -> (String, bool) {
        let parse = |text: &str| GitConfig::parse(text.as_bytes()).unwrap();
        let merged = merge_configs(&parse(base), &parse(later), &parse(earlier));
        (String::from_utf8(merged.text).unwrap(), merged.is_conflict)
    }

    #[test]
    fn section_that_both_sides_added_is_there_once() {
        let base = "[core]\n\tbare = false\n";
        let one = "[branch \"one\"]\n\tremote = up\n\tmerge = refs/heads/one\n";
        let two = "[branch \"two\"]\n\tremote = up\n\tmerge = refs/heads/two\n";
        let both = [base, one, two].concat();
        let result = merged(base, &[base, one].concat(), &[base, two, one].concat());
        assert_eq!(result, (both, false));
    }

    #[test]
    fn changes_of_neighbouring_lines_and_lists_combine() {
        let base = "[a]\nx = 1\ny = 1\n[gone]\nz\n[remote \"up\"]\nfetch = old\nfetch = same";
        let later = "[a]\nx = 2\ny = 1\n[gone]\nz\n[remote \"up\"]\nfetch = same\nfetch = l";
        let earlier =
            "# top\n[A]\nX = 1\ny = 2 ; why\n[remote \"up\"]\nfetch = old\nfetch = same\nfetch = e";
        let wanted =
            "# top\n[a]\nx = 2\ny = 2 ; why\n[remote \"up\"]\nfetch = same\nfetch = l\nfetch = e\n";
        assert_eq!(merged(base, later, earlier), (wanted.to_owned(), false));
    }

    #[test]
    fn different_values_of_one_variable_conflict_wherever_they_stand() {
        let later = "[user]\nname = l\n[core]\nbare\n";
        let result = merged("[core]\nbare\n", later, "[core]\nbare\n[user]\nname = e\n");
        assert_eq!(result, (later.to_owned(), true));
    }

    #[test]
    fn a_variable_stays_below_the_include_that_it_overrides() {
        let base = "[user]\nemail = old\n";
        let added = "[include]\npath = work\n[user]\nemail = new\n";
        let later = [base, "[core]\nbare\n"].concat();
        let result = merged(base, &later, &[base, added].concat());
        assert_eq!(result, ([&later, added].concat(), false));
    }

    #[test]
    fn upstream_of_a_branch_comes_from_one_side() {
        let text = |remote, merge| format!("[branch \"b\"]\nremote = {remote}\nmerge = {merge}\n");
        let result = merged(&text("up", "b"), &text("fork", "b"), &text("up", "main"));
        assert_eq!(result, (text("fork", "b"), true));
    }
}
