//! The pages and actions of a session, and who may use each.
//!
//! Invariant: whatever [`show_page`] and [`act`] do not name themselves needs the link of
//! `cellfs web`. A `GET` shows or asks; the `POST` to the same name acts.

use cellfs_base::sync::lock;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};

use super::cell::{copies, machines, mirrors, phone, retention, tokens};
use super::error::{PageError, PageResult};
use super::files::{
    archive, editor, edits, markdown, selection, share, streams, thumbnail, upload,
};
use super::history::{change, deleted, restore, undo};
use super::layout::{self, ActionOutcome, PageView};
use super::request::{FORM_BYTES_MAX, PageRequest, read_form};
use super::{conflicts, files, history, overview, sign_in, space};
use crate::http::{self, HttpPeer, ResponseBody};

/// Answers a request of a session.
pub(super) async fn answer(
    mut request: PageRequest,
    page: &str,
    sent: Request<Incoming>,
    peer: HttpPeer,
) -> Response<ResponseBody> {
    let (head, body) = sent.into_parts();
    let is_post = head.method == Method::POST;
    let result = match (is_post, page) {
        (true, "sign-out") => Ok(sign_in::sign_out(&request, &head.headers, peer)),
        (true, _) => post(&mut request, page, &head, body).await,
        (false, "") => Ok(layout::redirect(if request.grant.is_unscoped() {
            "overview"
        } else {
            "files"
        })),
        (false, "session") => Ok(http::text(StatusCode::OK, "signed in\n")),
        (false, "content") => {
            streams::download(&request, Request::from_parts(head, body), peer).await
        }
        (false, "events") => streams::events(&request, Request::from_parts(head, body), peer).await,
        (false, "archive") => archive::download(&request).await,
        (false, "thumbnail") => thumbnail::send(&request).await,
        (false, "markdown") => markdown::send(&request).await,
        (false, "tag") => upload::show_tag(&request).await,
        (false, _) => show_page(&request, page).await.map(|view| {
            // An update in the background must leave the notice to the page that the person opens.
            let is_opened = head.method == Method::GET && !layout::is_from_script(&head.headers);
            let notice = is_opened.then(|| lock(&request.session.notice).take());
            layout::full_page(&request, &view, notice.flatten())
        }),
    };
    result.unwrap_or_else(|mut error| {
        if request.is_guest() {
            error = error.for_guest(&request.grant.path);
        }
        layout::full_error(&request, &error, !is_post)
    })
}

async fn post(
    request: &mut PageRequest,
    page: &str,
    head: &Parts,
    body: Incoming,
) -> PageResult<Response<ResponseBody>> {
    let mut watch = None;
    let outcome = match page {
        "upload" => upload::receive(request, &head.headers, body).await?,
        _ => {
            let bytes_max = if page == "edit" && request.may_write() {
                editor::FORM_BYTES_MAX
            } else {
                FORM_BYTES_MAX
            };
            request.fields.extend(read_form(body, bytes_max).await?);
            // An address could not hold a long selection, so this one `POST` asks or downloads.
            if page == "selection" {
                return selection::answer(&request.place()?).await;
            }
            // For the owner, these actions run commands, which do not wait for the levels of their paths.
            if request.is_owner() && matches!(page, "restore" | "resolve" | "undo") {
                watch = request.gateway.files.watch_levels(&request.volume()?);
            }
            act(request, page).await?
        }
    };
    *lock(&request.session.notice) = outcome.notice;
    if let Some(watch) = watch {
        watch.require_levels().await?;
    }
    Ok(layout::after_action(&head.headers, outcome.next))
}

fn require_owner(request: &PageRequest) -> PageResult<()> {
    request.is_owner().then_some(()).ok_or_else(|| {
        PageError::forbidden("a token cannot open this page")
            .hint("to manage the cell, run `cellfs web` on the node and open its link")
    })
}

fn require_history(request: &PageRequest, page: &str) -> PageResult<()> {
    let shows_past = [
        "history",
        "change",
        "deleted",
        "restore",
        "conflicts",
        "resolve",
    ]
    .contains(&page);
    if shows_past {
        request
            .grant
            .require_history()
            .map_err(PageError::forbidden)?;
    }
    Ok(())
}

fn no_such_page() -> PageError {
    PageError::new(StatusCode::NOT_FOUND, "there is no such page")
}

async fn show_page(request: &PageRequest, page: &str) -> PageResult<PageView> {
    require_history(request, page)?;
    // These pages come from commands, which show whatever has arrived.
    if matches!(
        page,
        "history" | "change" | "deleted" | "restore" | "conflicts"
    ) {
        let volume = request.volume()?;
        request.gateway.files.await_receipt(Some(&volume)).await?;
    }

    // The other pages about the cell are cheap, and may wait for other nodes.
    let _turn = match page {
        "files" | "edit" | "history" | "change" | "deleted" | "restore" | "conflicts" => {
            Some(request.gateway.page_queue.enter().await)
        }
        "overview" => Some(request.gateway.overview_queue.enter().await),
        _ => None,
    };
    match page {
        "overview" if request.grant.is_unscoped() => return overview::show(request).await,
        "files" => return files::show(&request.place()?).await,
        "new-folder" => return Ok(edits::ask_new_folder(&request.place()?)),
        "edit" => return editor::ask(&request.place()?).await,
        "rename" => return edits::ask_rename(&request.place()?).await,
        "delete" => return edits::ask_delete(&request.place()?).await,
        "history" => return history::show(&request.place()?).await,
        "change" => return change::show(&request.place()?).await,
        "deleted" => return deleted::show(&request.place()?).await,
        "restore" => return restore::ask(&request.place()?).await,
        "conflicts" => return conflicts::show(request).await,
        _ => require_owner(request)?,
    }
    match page {
        "space" => space::show(request).await,
        "undo" => undo::ask(&request.place()?).await,
        "cell" => machines::show(request).await,
        "admit" => machines::ask_admit(request).await,
        "share" => share::ask(&request.place()?).await,
        "tokens" => tokens::show(request).await,
        "revoke" => tokens::ask_revoke(request),
        "copies" => copies::show(request).await,
        "set-copies" => copies::ask(request).await,
        "retention" => retention::show(request).await,
        "set-retention" => retention::ask(request).await,
        "mirrors" => mirrors::show(request).await,
        "remove-mirror" => mirrors::ask_remove(request).await,
        _ => Err(no_such_page()),
    }
}

async fn act(request: &PageRequest, page: &str) -> PageResult<ActionOutcome> {
    require_history(request, page)?;
    match page {
        "files" => return Ok(files::navigate(&request.place()?)),
        "new-folder" => return edits::make_folder(&request.place()?).await,
        "edit" => return editor::save(&request.place()?).await,
        "rename" => return edits::rename(&request.place()?).await,
        "delete" => return edits::delete(&request.place()?).await,
        "delete-selected" => return selection::delete(&request.place()?).await,
        "move-selected" => return selection::move_all(&request.place()?).await,
        "restore" => return restore::apply(&request.place()?).await,
        "resolve" => return conflicts::resolve(&request.place()?).await,
        _ => require_owner(request)?,
    }
    match page {
        "undo" => undo::apply(&request.place()?).await,
        "invite" => machines::invite(request).await,
        "share" => share::create(&request.place()?).await,
        "phone" => phone::issue_link(request).await,
        "admit" => machines::admit(request).await,
        "tokens" => tokens::create(request).await,
        "revoke" => tokens::revoke(request).await,
        "set-copies" => copies::apply(request).await,
        "set-retention" => retention::apply(request).await,
        "mirrors" => mirrors::add(request).await,
        "remove-mirror" => mirrors::remove(request).await,
        _ => Err(no_such_page()),
    }
}
