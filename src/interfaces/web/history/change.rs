//! The page of one version: how each of its files differs from the version before.

use cellfs_base::readable::format_count;
use cellfs_services::events::reports::ChangedPath;
use hyper::StatusCode;
use maud::{Markup, html};

use super::{change_badge, describe_versions};
use crate::web::error::{PageError, PageResult};
use crate::web::files::preview::ShownContent;
use crate::web::layout::{MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::{name, time};

/// The files whose differences stand on the page. Further files get a link to their own page.
const COMPARED_MAX: usize = 20;
const LISTED_MAX: usize = 500;

pub(crate) async fn show(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let id = place.request.required("id")?;
    let described = describe_versions(place, vec![(id.clone(), place.path.clone())]).await?;
    let changes = described.into_iter().next().flatten().ok_or_else(|| {
        PageError::new(
            StatusCode::NOT_FOUND,
            "that version is unknown, or has changed nothing here",
        )
    })?;
    let (compared, rest) = changes
        .paths
        .split_at(changes.paths.len().min(COMPARED_MAX));
    let mut sections = Vec::new();
    for path in compared {
        let file = place.with_path(path.path.clone());
        sections.push(compare(&file, path, changes.before.as_deref(), &id).await?);
    }

    let body = html! {
        header.title {
            div {
                nav.crumbs aria-label="Back" { a href=(place.link("history")) { "History" } span aria-hidden="true" { "/" } }
                h1 { "Changes by " (name(&changes.author)) }
                p.muted { (time(changes.time)) }
            }
            a.button href=(place.parent_or_self().link("files").at(Some(&id))) { "Open the folder as it was then" }
        }
        @for section in sections { (section) }
        @if !rest.is_empty() {
            section.card.stacked {
                h2 { (format_count(rest.len() as u64, "further change", "further changes")) }
                ul.paths {
                    @for path in rest.iter().take(LISTED_MAX) {
                        @let address = place.with_path(path.path.clone()).link("change").with("id", &id);
                        li { (change_badge(path)) a href=(address) { (name(path.path.as_bytes())) } }
                    }
                }
                @if changes.is_truncated || rest.len() > LISTED_MAX { p.muted { "The list is not complete." } }
            }
        }
    };
    Ok(PageView::new(MainTab::History, "Changes", body))
}

async fn compare(
    file: &VolumePlace<'_>,
    path: &ChangedPath,
    before: Option<&str>,
    id: &str,
) -> PageResult<Markup> {
    let has_content = path.kind != "directory" && path.change != "attributes";
    let before = before.filter(|_| has_content && path.change != "created");
    let after = Some(id).filter(|_| has_content && path.change != "deleted");
    let mut versions = [
        ShownContent::Text(String::new()),
        ShownContent::Text(String::new()),
    ];
    for (version, at) in versions.iter_mut().zip([before, after]) {
        if at.is_some() {
            *version = ShownContent::load(file, at).await;
        }
    }

    let [old, new] = &versions;
    let comparison = old.compare(new, file).await?;
    Ok(html! {
        section.card.flush {
            header {
                h2.path { (change_badge(path)) (name(path.path.as_bytes())) @if path.kind == "directory" { "/" } }
                @if before.is_some() && file.request.may_write() {
                    a.button.small href=(file.link("restore").at(before)) { "Restore the version before" }
                }
            }
            @match comparison {
                Some(comparison) => (comparison.to_markup(None)),
                None => div.versions {
                    @if before.is_some() { div { h3 { "Before" } (old.to_markup()) } }
                    @if after.is_some() { div { h3 { "After" } (new.to_markup()) } }
                },
            }
        }
    })
}
