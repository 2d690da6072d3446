//! Says who may see each version in a folder, by the rules of `docs/guide/sharing.md` and `docs/programs/clones.md`.
//!
//! Clones, mirrors and read tokens may have a version once it has lain outside the trash, and no `.gitignore` has hidden it
//! there. A link shows only the present of its target, and ends with it.

use std::collections::{BTreeMap, BTreeSet};

use super::steps::{DIRECTORIES, FileStep, PAST_FILES, SECRET_NAME, TRASH, list_paths};

pub(super) type Markers = BTreeSet<String>;

pub(super) struct ModelLink {
    url: String,
    /// Whether the link takes only uploads, or has a password that the guest lacks.
    shows_nothing: bool,
    pub(super) target: String,
    has_ended: bool,
}

impl ModelLink {
    fn covers(&self, path: &str) -> bool {
        !self.has_ended && !self.shows_nothing && is_at_or_below(path, &self.target)
    }

    /// Lists the addresses under which a guest could find a file.
    pub(super) fn list_urls(&self) -> Vec<String> {
        if !DIRECTORIES.contains(&self.target.as_str()) {
            return vec![self.url.clone()];
        }
        let below = |path: String| {
            Some(format!(
                "{}{}",
                self.url,
                path.strip_prefix(&format!("{}/", self.target))?
            ))
        };
        let mut urls = Vec::from_iter(list_paths().into_iter().filter_map(below));
        urls.extend(PAST_FILES.map(|file| format!("{}{file}", self.url)));
        urls
    }
}

fn is_at_or_below(path: &str, top: &str) -> bool {
    path.strip_prefix(top)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[derive(Default)]
pub(super) struct FolderAudiences {
    /// The one line of each file, which is a marker or the text of a `.gitignore`.
    files: BTreeMap<String, String>,
    hidden: BTreeSet<String>,
    /// The path at which each version was hidden, unless it has moved on to another one outside the trash.
    hidden_at: BTreeMap<String, String>,
    /// The files that were put back from the trash, which the manual lets wait for a missing `.gitignore`.
    put_back: BTreeSet<String>,
    published: Markers,
    all_versions: Markers,
    links: Vec<ModelLink>,
}

impl FolderAudiences {
    /// Takes the files as a step has left them.
    pub(super) fn follow(&mut self, step: &FileStep, files: BTreeMap<String, String>) {
        let is_removed = |path: &str| step.removed.iter().any(|top| is_at_or_below(path, top));
        for link in &mut self.links {
            link.has_ended |= is_removed(&link.target);
        }

        let is_hidden = |path: &&String| {
            let Some((dir, SECRET_NAME)) = path.rsplit_once('/') else {
                return false;
            };
            match files.get(&format!("{dir}/.gitignore")) {
                Some(pattern) => pattern == SECRET_NAME,
                // A missing `.gitignore` widens no audience.
                None if self.hidden.contains(*path) && !is_removed(path) => true,
                // Neither does bringing a version back to the place where it was hidden.
                None => self.hidden_at.get(&files[*path]) == Some(*path),
            }
        };
        let hidden = files
            .keys()
            .filter(|path| path.contains(TRASH) || is_hidden(path));
        self.hidden = hidden.cloned().collect();
        for (path, text) in files.iter().filter(|(_, text)| text.starts_with("MARK-")) {
            self.all_versions.insert(text.clone());
            if !self.hidden.contains(path) {
                self.published.insert(text.clone());
                self.hidden_at.remove(text);
            } else if !path.contains(TRASH) {
                self.hidden_at.insert(text.clone(), path.clone());
            }
        }
        self.put_back.extend(step.put_back.clone());
        self.files = files;
    }

    /// Returns whether the manual promises that a file shows wherever it may.
    fn is_certain(&self, path: &str) -> bool {
        let lacks_rules = |dir: &&str| {
            self.has(&format!("{dir}/{SECRET_NAME}")) && !self.has(&format!("{dir}/.gitignore"))
        };
        let is_put_back = self.put_back.iter().any(|top| is_at_or_below(path, top));
        let may_wait = is_put_back && DIRECTORIES.iter().any(lacks_rules);
        !path.ends_with(SECRET_NAME) && !may_wait
    }

    pub(super) fn add_link(&mut self, url: String, target: String, shows_nothing: bool) {
        self.links.push(ModelLink {
            url,
            shows_nothing,
            target,
            has_ended: false,
        });
    }

    pub(super) fn links(&self) -> &[ModelLink] {
        &self.links
    }

    pub(super) fn published(&self) -> &Markers {
        &self.published
    }

    pub(super) fn all_versions(&self) -> &Markers {
        &self.all_versions
    }

    pub(super) fn has(&self, top: &str) -> bool {
        self.files.keys().any(|path| is_at_or_below(path, top))
    }

    pub(super) fn list_all(&self) -> Vec<String> {
        self.files.keys().cloned().collect()
    }

    /// Lists the files with a marker in the directories of the test.
    pub(super) fn list_files(&self) -> Vec<String> {
        list_paths()
            .into_iter()
            .filter(|path| self.has(path))
            .collect()
    }

    pub(super) fn list_shareable(&self) -> Vec<String> {
        let files = self
            .list_files()
            .into_iter()
            .filter(|path| self.is_certain(path));
        let directories = DIRECTORIES
            .into_iter()
            .filter(|dir| self.has(&format!("{dir}/main")));
        files.chain(directories.map(str::to_owned)).collect()
    }

    fn select(&self, is_selected: impl Fn(&str) -> bool) -> Markers {
        let files = self
            .list_files()
            .into_iter()
            .filter(|path| is_selected(path));
        files.map(|path| self.files[&path].clone()).collect()
    }

    pub(super) fn may_show(&self, link: &ModelLink) -> Markers {
        self.select(|path| link.covers(path) && !self.hidden.contains(path))
    }

    pub(super) fn must_show(&self, link: &ModelLink) -> Markers {
        self.select(|path| link.covers(path) && self.is_certain(path))
    }

    pub(super) fn must_publish(&self) -> Markers {
        self.select(|path| self.is_certain(path))
    }
}
