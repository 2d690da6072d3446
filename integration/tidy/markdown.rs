//! Checks that the links, source paths and test names in the documentation exist.

use std::collections::BTreeSet;

use super::source_tree::{
    all_code, assert_no_problems, is_identifier_char, project_files, project_root, read, sources,
};

/// A code span with such a prefix cites a path of the project.
const PATH_PREFIXES: &[&str] = &[
    "src/",
    "integration/",
    "fuse-tests/",
    "benches/",
    "packaging/",
    "docs/",
    ".ci/",
];

/// The guide covers only everyday use. Other topics belong in the other folders.
const GUIDE_PAGES_MAX: usize = 10;

/// Returns the path and the prose of every Markdown page.
fn pages() -> Vec<(String, String)> {
    let paths = project_files().into_iter().filter(|p| p.ends_with(".md"));
    paths
        .map(|p| (p.clone(), strip_code_blocks(&read(&p))))
        .collect()
}

fn strip_code_blocks(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

pub(super) fn code_spans(prose: &str) -> impl Iterator<Item = &str> {
    prose.split('`').skip(1).step_by(2)
}

/// Returns the targets of the links within the project.
fn local_links(prose: &str) -> impl Iterator<Item = &str> {
    let outside_spans = prose.split('`').step_by(2);
    outside_spans
        .flat_map(|text| text.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| !target.contains("://"))
}

/// Returns the anchors that GitHub generates for the headings.
fn anchors(prose: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    for heading in prose.lines().filter(|line| line.starts_with('#')) {
        let title = heading.trim_start_matches('#').trim();
        let mut anchor = title.to_lowercase().replace(' ', "-");
        anchor.retain(|c| is_identifier_char(c) || c == '-');
        anchors.push(anchor);
    }
    anchors
}

/// Resolves a link's file against the linking page. An empty file means the page itself.
fn resolve(page: &str, file: &str) -> String {
    if file.is_empty() {
        return page.to_owned();
    }
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in file.split('/').filter(|part| *part != ".") {
        if part != ".." || parts.pop().is_none() {
            parts.push(part);
        }
    }
    parts.join("/")
}

/// Returns whether a cited path exists. A citation may omit the leading directories.
fn path_exists(cited: &str, files: &[String]) -> bool {
    let suffix = format!("/{cited}");
    project_root().join(cited).exists() || files.iter().any(|file| file.ends_with(&suffix))
}

#[test]
fn markdown_is_parsed() {
    let prose = strip_code_blocks(
        "## 2. The `.a` file\n```sh\n# [no](no.md)\n```\n[`b`](../b.md#c) `[d](e)` [f](https://g)",
    );
    assert_eq!(anchors(&prose), ["2-the-a-file"]);
    assert_eq!(Vec::from_iter(local_links(&prose)), ["../b.md#c"]);
    assert_eq!(Vec::from_iter(code_spans(&prose)), [".a", "b", "[d](e)"]);
    assert_eq!(resolve("docs/dev/a.md", "../b.md"), "docs/b.md");
}

#[test]
fn links_resolve_and_every_page_is_linked() {
    let pages = pages();
    let mut problems = Vec::new();
    let mut linked = BTreeSet::from(["README.md".to_owned()]);
    for (page, prose) in &pages {
        for link in local_links(prose) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = resolve(page, file);
            let has_anchor = pages
                .iter()
                .any(|(path, text)| *path == target && anchors(text).iter().any(|a| a == anchor));
            if !project_root().join(&target).exists() {
                problems.push(format!("{page}: {link}: no such file"));
            } else if !anchor.is_empty() && !has_anchor {
                problems.push(format!("{page}: {link}: no such heading"));
            }
            if target != *page {
                linked.insert(target);
            }
        }
    }
    for (page, _) in pages.iter().filter(|(page, _)| !linked.contains(page)) {
        problems.push(format!("{page}: no other page links to this page"));
    }
    assert_no_problems(&problems);
}

#[test]
fn an_index_lists_every_page_of_its_folder() {
    let pages = pages();
    let mut problems = Vec::new();
    for (index, prose) in &pages {
        let folder = match index.strip_suffix("README.md") {
            Some(folder) if folder.starts_with("docs/") => folder,
            _ => continue,
        };
        let listed: Vec<String> = local_links(prose)
            .map(|link| resolve(index, link))
            .collect();
        for (page, _) in &pages {
            if page.starts_with(folder) && page != index && !listed.contains(page) {
                problems.push(format!("{index} does not list {page}"));
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn the_guide_has_few_pages() {
    let mut guide = project_files();
    guide.retain(|path| path.starts_with("docs/guide/") && path.ends_with(".md"));
    assert!(guide.len() <= GUIDE_PAGES_MAX, "{guide:?}");
}

#[test]
fn cited_paths_exist() {
    let files = project_files();
    let mut problems = Vec::new();
    for (page, prose) in pages() {
        for word in code_spans(&prose).flat_map(str::split_whitespace) {
            let is_path =
                word.ends_with(".rs") || PATH_PREFIXES.iter().any(|p| word.starts_with(p));
            if is_path && !word.contains(['*', '{']) && !path_exists(word, &files) {
                problems.push(format!("{page}: {word} does not exist"));
            }
        }
    }
    // Module headers cite pages, too.
    for file in sources() {
        let header = file.text.lines().filter(|line| line.starts_with("//!"));
        for span in header.flat_map(code_spans) {
            if span.ends_with(".md") && !path_exists(span, &files) {
                problems.push(format!("{}: {span} does not exist", file.path));
            }
        }
    }
    assert_no_problems(&problems);
}

/// A snake-case word of three or more parts is an identifier, or part of a test name as a filter.
#[test]
fn cited_identifiers_exist() {
    let code = all_code();
    let mut problems = Vec::new();
    for (page, prose) in pages() {
        for word in code_spans(&prose).flat_map(|span| span.split([' ', ':'])) {
            let is_snake_case = word
                .chars()
                .all(|c| is_identifier_char(c) && !c.is_uppercase());
            if is_snake_case && word.matches('_').count() >= 2 && !code.contains(word) {
                problems.push(format!("{page}: {word} is not in the code"));
            }
        }
    }
    assert_no_problems(&problems);
}
