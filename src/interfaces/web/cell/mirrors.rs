//! Listing, adding and removing the mirrors on other git servers.

use cellfs_base::secret_text::SecretText;
use cellfs_health::commands::StatusCommand;
use cellfs_mirrors::commands::{AddMirrorCommand, MirrorState, MirrorStatus, RemoveMirrorCommand};
use hyper::StatusCode;
use maud::{Html, html};

use super::{frame, volume_options};
use crate::web::address::PageAddress;
use crate::web::error::{PageError, PageResult};
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::request::PageRequest;
use crate::web::widgets::{badge, copyable, name, sentence, unreached};

/// A direction of a mirror, as the form offers it.
struct DirectionChoice {
    value: &'static str,
    pull: bool,
    push: bool,
    label: &'static str,
}

const DIRECTIONS: [DirectionChoice; 3] = [
    DirectionChoice {
        value: "push",
        pull: false,
        push: true,
        label: "To the server",
    },
    DirectionChoice {
        value: "pull",
        pull: true,
        push: false,
        label: "From the server",
    },
    DirectionChoice {
        value: "both",
        pull: true,
        push: true,
        label: "Both ways",
    },
];

pub(crate) async fn show(request: &PageRequest) -> PageResult<PageView> {
    let mirrors = request.run(StatusCommand).await?.mirrors;
    let content = html! {
        form.card.stacked method="post" action="mirrors" {
            h2 { "New mirror" }
            p.muted { "A mirror keeps a volume in step with a repository on a git server. Sending gives that server the files and their history." }
            label { "Address of the repository" input name="url" required autocomplete="off" spellcheck="false" placeholder="https://USER:TOKEN@example.org/me/notes.git"; }
            div.fields {
                label { "Volume" select name="volume" { (volume_options(request)?) } }
                label { "Changes go" select name="direction" { @for choice in DIRECTIONS { option value=(choice.value) { (choice.label) } } } }
                label { "Branch there (optional)" input name="branch" autocomplete="off"; }
            }
            div.actions { button.primary { "Add the mirror" } }
        }
        section #mirrors.card data-live {
            h2 { "Mirrors" }
            @if mirrors.is_empty() { p.muted { "The cell has no mirrors." } } @else {
                table.records {
                    thead { tr { th { "Repository" } th { "State" } th { "Volume" } th { "Changes go" } th { span.unseen { "Actions" } } } }
                    tbody { @for mirror in &mirrors { (row(mirror)) } }
                }
            }
        }
    };
    Ok(frame("mirrors", &content).polled_every(3))
}

fn row(mirror: &MirrorStatus) -> Html {
    let (color, state) = match &mirror.state {
        MirrorState::Ok => ("green", "In step"),
        MirrorState::Failing => ("red", "Failing"),
        MirrorState::Incomplete => ("yellow", "Incomplete"),
        MirrorState::Waiting => ("gray", "Waiting"),
    };
    let direction = DIRECTIONS
        .iter()
        .find(|choice| choice.pull == mirror.pull && choice.push == mirror.push);
    html! {
        tr {
            th scope="row" { (name(&mirror.url)) @if let Some(why) = &mirror.message { p.muted { (sentence(why)) } } }
            td { (badge(color, state)) }
            td data-label="Volume" { (mirror.volume) }
            td data-label="Changes go" { @if let Some(direction) = direction { (direction.label) } }
            td.end { a.button.small href=(PageAddress::new("remove-mirror").with("id", &mirror.id)) { "Remove" } }
        }
    }
}

pub(crate) async fn add(request: &PageRequest) -> PageResult<ActionOutcome> {
    let direction = DIRECTIONS
        .iter()
        .find(|choice| choice.value.as_bytes() == request.fields.bytes("direction"))
        .ok_or_else(|| PageError::invalid("choose where the changes go"))?;
    let added = request.run(AddMirrorCommand {
        volume: Some(request.volume()?),
        url: SecretText(request.required("url")?),
        pull: direction.pull,
        push: direction.push,
        branch: request.fields.text("branch"),
        secret: None,
        interval_s: None,
    });
    let added = added.await?;
    let message = html! {
        p { "Added the mirror. Its state below tells whether the server accepts it." }
        @if let Some(secret) = &added.secret {
            p { "The mirror pulls every few minutes. To pull at once, give the server a webhook to " code { "/v1/hooks/" (added.mirror.volume) } " with this secret:" }
            (copyable(&secret.0))
        }
        @if let Some(note) = &added.note { p { (sentence(note)) } }
        (unreached(&added.unconfirmed, "They get the mirror when they connect."))
    };
    Ok(ActionOutcome::done(PageAddress::new("mirrors"), &message))
}

pub(crate) async fn ask_remove(request: &PageRequest) -> PageResult<PageView> {
    let id = request.required("id")?;
    let mirrors = request.run(StatusCommand).await?.mirrors;
    let mirror = mirrors.iter().find(|mirror| mirror.id == id);
    let mirror =
        mirror.ok_or_else(|| PageError::new(StatusCode::NOT_FOUND, "there is no such mirror"))?;
    let fields = html! { p { "The cell stops mirroring " strong { (name(&mirror.url)) } ". Both sides keep what they have." } };
    let action = PageAddress::new("remove-mirror").with("id", id);
    let button = html! { button.danger { "Remove" } };
    Ok(PageView::question(
        MainTab::Cell,
        "Remove this mirror?",
        &fields,
        action,
        button,
        &PageAddress::new("mirrors"),
    ))
}

pub(crate) async fn remove(request: &PageRequest) -> PageResult<ActionOutcome> {
    let removed = request
        .run(RemoveMirrorCommand {
            mirror: SecretText(request.required("id")?),
        })
        .await?;
    let message = html! {
        p { "Removed the mirror " (name(&removed.mirror.url)) "." }
        (unreached(&removed.unconfirmed, "They may go on mirroring until they connect."))
    };
    Ok(ActionOutcome::done(PageAddress::new("mirrors"), &message))
}
