//! The card of a store that several nodes have changed, and keeping one of its states.
//!
//! Invariant: only the owner sees the sides and settles the store, because the sides are states of the past.

use cellfs_base::readable::format_bytes;
use cellfs_cell::volumes::reports::{PathConflict, StoreDetails};
use cellfs_history::commands::{RequestedResolution, ResolveCommand};
use hyper::StatusCode;
use maud::{Html, html};

use super::fingerprint;
use crate::web::address::PageAddress;
use crate::web::error::{PageError, PageResult};
use crate::web::layout::ActionOutcome;
use crate::web::request::VolumePlace;
use crate::web::widgets::{badge, name, time};

/// Returns whether the session may know of the conflict.
pub(super) async fn is_visible(top: &VolumePlace<'_>, conflict: &PathConflict) -> bool {
    let place = top.with_path(conflict.path.clone());
    top.request.is_owner() || place.stat(None).await.is_ok()
}

/// Returns a text that changes with the sides, and when the store changes after they have met.
fn seen_text(conflict: &PathConflict) -> String {
    let sides = conflict.copies.iter().map(|side| side.path.to_string());
    let has_changed = conflict.store.iter().map(|store| store.changed.to_string());
    fingerprint(&Vec::from_iter(sides.chain(has_changed)))
}

pub(super) fn render(
    place: &VolumePlace<'_>,
    conflict: &PathConflict,
    store: &StoreDetails,
) -> Html {
    let is_owner = place.request.is_owner();
    let may_write = place.request.may_write();
    let action = place.link("resolve").with("seen", seen_text(conflict));
    html! {
        div.remark {
            p { "Several nodes have changed this " (store.noun()) " at the same time. Programs cannot open it until it is settled." }
            @if store.changed { p { "It has changed since the sides met. Those changes are in no side." } }
            @if is_owner {
                p { "If this happens again, let the nodes take turns with " code { "cellfs order" } "." }
            } @else {
                p { "The owner of the folder can settle it." }
            }
        }
        @if is_owner { div.versions {
            @for side in &conflict.copies { div {
                @let is_incomplete = store.incomplete.contains(&side.path);
                div.about {
                    h3 { "From " (name(&side.name)) @if is_incomplete { " " (badge("yellow", "Incomplete")) } }
                    p.muted { (time(side.time)) ", " @if side.kind == "deleted" { "deleted" } @else { (format_bytes(side.size)) } }
                }
                div.grow { p { code { (name(side.path.as_bytes())) } } }
                @if may_write && !is_incomplete {
                    form.actions method="post" action=(action.clone().with("take", side.path.as_bytes())) {
                        button.primary { "Keep this state" span.unseen { " from " (name(&side.name)) } }
                    }
                }
            } }
            div {
                div.about { h3 { "The mixture " (badge("blue", "Shown now")) } }
                div.grow { p { "Its files come from different nodes, so its program may fail or miss data." } }
                @if may_write {
                    form.actions method="post" action=(action.with("take", conflict.path.as_bytes())) {
                        button { "Keep the mixture" }
                    }
                }
            }
        } }
    }
}

/// Settles the store. Returns `None` if the conflict has changed since the page showed it.
pub(super) async fn resolve(
    place: &VolumePlace<'_>,
    conflict: &PathConflict,
) -> PageResult<Option<ActionOutcome>> {
    let request = place.request;
    if !request.is_owner() {
        return Err(PageError::new(
            StatusCode::FORBIDDEN,
            "only the owner of the folder can settle a store",
        ));
    }
    let chosen = request.fields.bytes("take");
    let side = conflict
        .copies
        .iter()
        .find(|side| side.path.as_bytes() == chosen);
    let take = match side {
        _ if seen_text(conflict).as_bytes() != request.fields.bytes("seen") => return Ok(None),
        Some(side) => RequestedResolution::Copy(side.path.clone()),
        None if chosen == conflict.path.as_bytes() => RequestedResolution::Main,
        None => return Ok(None),
    };
    let command = ResolveCommand {
        of: place.to_command(),
        take,
        seen: Vec::new(),
    };
    request.run(command).await?;

    let message =
        html! { "Kept one state of " (name(place.name())) ". The history still has the others." };
    Ok(Some(ActionOutcome::done(
        PageAddress::new("conflicts"),
        &message,
    )))
}
