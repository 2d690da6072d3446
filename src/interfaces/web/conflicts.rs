//! The view Conflicts: the versions of each contested file side by side, and keeping one of them.
//!
//! Invariants: a choice counts only if the versions are still those that the page showed. A token
//! sees a conflict only if it may read every version, and settles it by renaming and deleting the
//! copies, as it could through the API.

mod store;

use std::path::Path;
use std::str::FromStr;

use cellfs_base::readable::{format_bytes, format_count};
use cellfs_cell::volumes::reports::{PathConflict, PathConflictVersion};
use cellfs_files::ReceivedBody;
use cellfs_history::commands::{ConflictsCommand, RequestedResolution, ResolveCommand};
use cellfs_history::reports::ConflictPage;
use cellfs_volume::fs::by_path::PathEdit;
use hyper::StatusCode;
use maud::{Html, html};

use super::address::PageAddress;
use super::error::{PageError, PageResult};
use super::files::preview::ShownContent;
use super::layout::{ActionOutcome, MainTab, PageView};
use super::request::{PageRequest, VolumePlace};
use super::text_diff::DiffSide;
use super::widgets::{PageIcon, badge, empty_state, name, sentence, time};

const PAGE_CONFLICTS: usize = 20;

fn versions_of(conflict: &PathConflict) -> Vec<&PathConflictVersion> {
    conflict.main.iter().chain(&conflict.copies).collect()
}

/// Whether the versions are git refs, which only git can settle.
fn is_of_refs(conflict: &PathConflict) -> bool {
    conflict
        .copies
        .iter()
        .any(|copy| matches!(&*copy.kind, "branch" | "tag" | "ref"))
}

async fn list(place: &VolumePlace<'_>, skip: u64) -> PageResult<ConflictPage> {
    let volume = Some(place.volume.clone());
    let below = place.path.clone();
    place
        .request
        .run(ConflictsCommand {
            volume,
            below,
            skip,
        })
        .await
}

/// Returns the tag of each version, or `None` unless the session can read them all.
async fn read_tags(place: &VolumePlace<'_>, conflict: &PathConflict) -> Option<Vec<String>> {
    let mut tags = Vec::new();
    for version in versions_of(conflict) {
        tags.push(
            place
                .with_path(version.path.clone())
                .stat(None)
                .await
                .ok()?
                .etag,
        );
    }
    Some(tags)
}

fn fingerprint(tags: &[String]) -> String {
    blake3::hash(tags.join(" ").as_bytes()).to_hex()[..32].to_owned()
}

pub(super) async fn show(request: &PageRequest) -> PageResult<PageView> {
    let skip = request.parsed("skip", "skip", u32::from_str)?.unwrap_or(0) as usize;
    let volumes = request.volumes()?;
    let mut cards = Vec::new();
    let mut warnings = Vec::new();
    let mut syncthing_copies = Vec::new();
    let mut visible = 0;
    let end = skip + PAGE_CONFLICTS;
    for volume in volumes.iter().cloned() {
        if let Some(warning) = request.gateway.events.volumes.describe_awaited(&volume) {
            warnings.push(warning);
            continue;
        }
        let top = VolumePlace {
            request,
            volume,
            path: request.grant.path.clone(),
        };
        let mut listed = 0;
        while visible <= end {
            let page = list(&top, listed).await?;
            listed += page.conflicts.len() as u64;
            warnings.extend(page.warnings.into_iter().filter(|_| request.is_owner()));
            for path in page.syncthing_copies {
                let copy = top.with_path(path);
                if skip == 0 && copy.is_visible(None).await {
                    syncthing_copies.push(copy);
                }
            }
            for conflict in &page.conflicts {
                if visible > end {
                    break;
                }
                let tags = if conflict.store.is_some() {
                    store::is_visible(&top, conflict).await.then(Vec::new)
                } else if is_of_refs(conflict) {
                    request.is_owner().then(Vec::new)
                } else {
                    read_tags(&top, conflict).await
                };
                let Some(tags) = tags else { continue };
                if (skip..end).contains(&visible) {
                    let place = top.with_path(conflict.path.clone());
                    cards.push(card(&place, conflict, &tags, volumes.len() > 1).await?);
                }
                visible += 1;
            }
            if page.conflicts.is_empty() || listed >= page.total {
                break;
            }
        }
    }

    let body = html! {
        header.title { div {
            h1 { "Conflicts" }
            p.muted { "When nodes change the same part of a file, every version is kept until you choose one." }
        } }
        div #conflicts.stacked data-live {
            @for warning in &warnings { p.notice.yellow { (sentence(warning)) } }
            @if !syncthing_copies.is_empty() {
                (syncthing_card(&syncthing_copies))
            } @else if cards.is_empty() {
                div.card { (empty_state(PageIcon::Check, if visible == 0 { "There are no conflicts." } else { "There are no further conflicts." })) }
            }
            @for card in cards { (card) }
            div.actions {
                @if skip > 0 { a.button href="conflicts" { "First page" } }
                @if visible > end { a.button href=(PageAddress::new("conflicts").with("skip", end.to_string())) { "Next page" } }
            }
        }
    };
    Ok(PageView::new(MainTab::Conflicts, "Conflicts", body))
}

fn syncthing_card(copies: &[VolumePlace<'_>]) -> Html {
    html! {
        section.card.stacked {
            h2 { "Copies from Syncthing" }
            p.muted { "A device has changed these files at the same time as someone else. Take what you need from each copy, then delete it." }
            @for copy in copies { p { a href=(copy.link("files")) { (name(copy.path.as_bytes())) } } }
        }
    }
}

/// Renders the content of each version. Texts are compared with the first version.
async fn render_contents(
    place: &VolumePlace<'_>,
    versions: &[&PathConflictVersion],
) -> PageResult<Vec<Html>> {
    let mut previews = Vec::new();
    for version in versions {
        previews.push(ShownContent::load(&place.with_path(version.path.clone()), None).await);
    }
    let mut contents: Vec<_> = previews.iter().map(ShownContent::to_markup).collect();
    for (index, other) in previews.iter().enumerate().skip(1) {
        if let Some(comparison) = previews[0].compare(other, place).await? {
            contents[index] = comparison.to_markup(Some(DiffSide::New));
            if index == 1 {
                contents[0] = comparison.to_markup(Some(DiffSide::Old));
            }
        }
    }
    Ok(contents)
}

async fn card(
    place: &VolumePlace<'_>,
    conflict: &PathConflict,
    tags: &[String],
    names_volume: bool,
) -> PageResult<Html> {
    let versions = versions_of(conflict);
    let title = html! {
        header {
            h2.path { @if names_volume { (badge("gray", &place.request.folder_name(&place.volume))) } (name(conflict.path.as_bytes())) }
            span.muted { (format_count(versions.len() as u64, "version", "versions")) }
        }
    };
    if let Some(details) = &conflict.store {
        return Ok(
            html! { section.card.flush { (title) (store::render(place, conflict, details)) } },
        );
    }
    if let Some(repository) = &conflict.repository {
        return Ok(html! { section.card.flush { (title) div.remark {
            p { "Several nodes worked in this repository at the same time. To settle that, run this at the top of the folder:" }
            p { code { (repository.command_line(Path::new(""), &conflict.path)) } }
        } } });
    }
    if is_of_refs(conflict) {
        return Ok(html! { section.card.flush { (title) div.remark {
            p { "Several nodes received different pushes under this name. Merge or delete these in a git clone:" }
            @for copy in &conflict.copies { p { code { (name(copy.path.as_bytes())) } } }
        } } });
    }

    let contents = render_contents(place, &versions).await?;
    let has_folder = versions.iter().any(|version| version.kind == "directory");
    let action = place.link("resolve").with("seen", fingerprint(tags));
    Ok(html! {
        section.card.flush {
            (title)
            div.versions {
                @for (index, (version, content)) in versions.iter().zip(contents).enumerate() {
                    div {
                        div.about {
                            h3 {
                                @if version.name.is_empty() { "Version " (index + 1) } @else { "From " (name(&version.name)) }
                                @if version.path == conflict.path { " " (badge("blue", "Shown now")) }
                            }
                            p.muted { (time(version.time)) ", " (format_bytes(version.size)) }
                        }
                        div.grow { (content) }
                        form.actions method="post" action=(action.clone().with("take", version.path.as_bytes())) {
                            // A file cannot take the place of a folder.
                            @if place.request.may_write() && (!has_folder || version.kind == "directory") {
                                button.primary { "Keep this version" span.unseen { " from " (name(&version.name)) } }
                            }
                            a.button href=(place.with_path(version.path.clone()).link("files")) { "Open" }
                        }
                    }
                }
            }
        }
    })
}

pub(super) async fn resolve(place: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let request = place.request;
    let changed = || {
        PageError::new(
            StatusCode::CONFLICT,
            "the versions have changed since the page showed them",
        )
        .hint("nothing was done. Look at the conflict again")
    };
    let conflicts = list(place, 0).await?.conflicts;
    let conflict = conflicts
        .iter()
        .find(|conflict| conflict.path == place.path)
        .ok_or_else(changed)?;
    if conflict.store.is_some() {
        return store::resolve(place, conflict).await?.ok_or_else(changed);
    }

    let tags = read_tags(place, conflict).await;
    let tags = tags
        .filter(|tag| fingerprint(tag).as_bytes() == request.fields.bytes("seen"))
        .ok_or_else(changed)?;
    let versions = versions_of(conflict);
    let chosen = versions
        .iter()
        .position(|version| version.path.as_bytes() == request.fields.bytes("take"));
    let chosen = chosen.ok_or_else(changed)?;
    if request.is_owner() {
        let take = match &versions[chosen].path {
            path if *path == place.path => RequestedResolution::Main,
            copy => RequestedResolution::Copy(copy.clone()),
        };
        request
            .run(ResolveCommand {
                of: place.to_command(),
                take,
                seen: versions
                    .iter()
                    .map(|version| version.path.clone())
                    .zip(tags)
                    .collect(),
            })
            .await?;
    } else {
        resolve_by_path(place, &versions, tags, chosen).await?;
    }

    let message = html! {
        "Kept one version of " a href=(place.link("files")) { (name(place.name())) } ". The "
        a href=(place.link("history")) { "history" } " still has the others."
    };
    Ok(ActionOutcome::done(PageAddress::new("conflicts"), &message))
}

/// Deletes the copies that lose, and then gives the name to the chosen version.
async fn resolve_by_path(
    place: &VolumePlace<'_>,
    versions: &[&PathConflictVersion],
    tags: Vec<String>,
    chosen: usize,
) -> PageResult<()> {
    let mut copies: Vec<_> = versions.iter().zip(tags).enumerate().collect();
    copies.retain(|(_, (version, _))| version.path != place.path);
    copies.sort_by_key(|(index, _)| *index == chosen);
    for (index, (version, tag)) in copies {
        let edit = if index == chosen {
            PathEdit::Transfer {
                to: place.path.clone(),
                is_copy: false,
                overwrites: true,
            }
        } else {
            PathEdit::Delete {
                is_recursive: false,
            }
        };
        let copy = place.with_path(version.path.clone());
        copy.change(edit, Some(tag), &mut ReceivedBody::default())
            .await?;
    }
    Ok(())
}
