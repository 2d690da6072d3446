//! The members of the cell, inviting a machine, and admitting one by its pairing code.

use cellfs_base::duration;
use cellfs_base::readable::format_bytes;
use cellfs_base::readable::format_seconds;
use cellfs_cell::members::commands::{
    AdmitCommand, InviteCommand, MemberRole, MembersCommand, MembershipState,
};
use cellfs_cell::volumes::admission::describe_admission;
use cellfs_cell::volumes::commands::ListVolumesCommand;
use cellfs_health::commands::StatusCommand;
use cellfs_health::reports::NodeStatus;
use cellfs_ordering::reports::OrderingStatus;
use maud::{Html, html};

use super::frame;
use crate::web::address::PageAddress;
use crate::web::error::PageResult;
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::request::PageRequest;
use crate::web::widgets::{badge, copyable, name, time};

const DAY_S: u64 = 86_400;

pub(crate) async fn show(request: &PageRequest) -> PageResult<PageView> {
    let mut members = request.run(MembersCommand).await?;
    members.sort_by_key(|member| {
        (
            member.state != MembershipState::Pending,
            member.state != MembershipState::Member,
            member.name.clone(),
        )
    });
    let status = request.run(StatusCommand).await?;
    let is_named = request.is_in_named_cell();
    let content = html! {
        div.columns {
            form.card.stacked method="post" action="invite" {
                h2 { "Add a machine" }
                p.muted { "You get a command to run on the new machine, which can then read every folder of this cell and its history." }
                label { "The invitation is valid for" select name="expires" {
                    option value="1h" { "1 hour" } option value="24h" selected { "1 day" } option value="7d" { "1 week" }
                } }
                label { "The machine may" select name="role" {
                    option value="admin" selected[!is_named] { "Change files, members and settings (admin)" }
                    option value="writer" selected[is_named] { "Change files (writer)" }
                    option value="reader" { "Only read (reader)" }
                } }
                div.actions { button.primary { "Create an invitation" } }
            }
            @if !is_named { form.card.stacked method="get" action="admit" {
                h2 { "Admit a pairing code" }
                p.muted { "A machine that runs " code { "cellfs mount DIR --join HOST" } " without an invitation shows a code." }
                label { "Pairing code" input name="code" required autocomplete="off" spellcheck="false"; }
                div.actions { button { "Continue" } }
            } }
        }
        section #members.card data-live {
            h2 { "Machines" }
            table.records {
                thead { tr { th { "Name" } th { "State" } th { "Role" } th { "Address" } th { "Since" } th { span.unseen { "Actions" } } } }
                tbody { @for member in &members { tr {
                    th scope="row" { (name(&member.name)) }
                    td { @match &member.state {
                        MembershipState::Pending => (badge("yellow", "Wants to join")),
                        MembershipState::Member if member.surplus => (badge("yellow", "Joined with a used ticket")),
                        MembershipState::Member => (badge("green", if member.read_only { "Member, reads only" } else { "Member" })),
                        MembershipState::Left => (badge("gray", "Left")),
                        MembershipState::Forgotten => (badge("gray", "Removed")),
                    } }
                    td data-label="Role" { @if let Some(role) = member.role { (role) } }
                    td data-label="Address" { @if let Some(address) = &member.addr { (address) } }
                    td data-label="Since" { @if member.since > 0 { (time(member.since)) } }
                    td.end { @if let Some(code) = &member.code {
                        a.button.small.primary href=(PageAddress::new("admit").with("code", code)) { "Admit " (code) }
                    } }
                } } }
            }
            p.muted { "To remove a machine that is permanently gone, run " code { "cellfs node forget NAME" } "." }
        }
        @if let Some(ordering) = &status.ordering { (describe_ordering(ordering)) }
        (describe_storage(&status))
    };
    // A machine that asks to join causes no event.
    Ok(frame("cell", &content).polled_every(3))
}

fn describe_storage(status: &NodeStatus) -> Html {
    let limited = Vec::from_iter(
        status
            .volumes
            .iter()
            .filter_map(|volume| Some((&volume.name, volume.limits.as_ref()?))),
    );
    html! {
        @if !limited.is_empty() || status.content_disk.is_some() {
            section #storage.card data-live {
                h2 { "Storage" }
                @if !limited.is_empty() {
                    table.records {
                        thead { tr { th { "Volume" } th { "Quota" } th { "Protected" } } }
                        tbody { @for (volume, limits) in limited { tr {
                            th scope="row" { (name(volume)) }
                            td data-label="Quota" { (limits.describe_use()) }
                            td data-label="Protected" { @if limits.protected { "Yes" } @else { "No" } }
                        } } }
                    }
                }
                @if let Some(disk) = &status.content_disk {
                    p {
                        "This machine keeps large files in " (name(disk.dir.display().to_string())) " "
                        @match disk.free_bytes {
                            Some(free) => { "(" (format_bytes(free)) " free)" }
                            None => (badge("red", "Missing")),
                        }
                    }
                }
            }
        }
    }
}

fn describe_ordering(ordering: &OrderingStatus) -> Html {
    html! {
        section #ordering.card data-live {
            h2 { "Ordered directories" }
            table.records {
                thead { tr { th { "Directory" } th { "Volume" } th { "Holder" } } }
                tbody { @for directory in &ordering.directories { tr {
                    th scope="row" { (name(format!("/{}", directory.path))) }
                    td data-label="Volume" { (name(&directory.volume)) }
                    td data-label="Holder" { @if let Some(holder) = &directory.holder { (name(holder)) } }
                } } }
            }
            p { "Voters: " (name(ordering.describe_voters())) " " @if !ordering.has_majority { (badge("red", "No majority")) } }
        }
    }
}

pub(crate) async fn invite(request: &PageRequest) -> PageResult<ActionOutcome> {
    let expires_s = request
        .parsed("expires", "validity", duration::parse)?
        .unwrap_or(DAY_S);
    let role = match request.parsed("role", "role", str::parse::<MemberRole>)? {
        // A script may send `read-only`.
        _ if request.fields.has("read-only") => MemberRole::Reader,
        Some(role) => role,
        None if request.is_in_named_cell() => MemberRole::Writer,
        None => MemberRole::Admin,
    };
    let opening = describe_opening(request, role).await?;
    let command = InviteCommand {
        role,
        uses: 1,
        expires_s,
        only_token: false,
    };
    let ticket = request.run(command).await?;
    let folder = request.cell_name().unwrap_or("cell");
    let message = html! {
        p { strong { "Install cellfs on the new machine, and run this there:" } }
        (copyable(&format!("cellfs mount ~/{folder} --join {ticket}")))
        p { (name(opening)) }
        p { "The command works once, within " (format_seconds(expires_s)) ". Whoever has it can join, so pass it on privately. The machine then appears below." }
    };
    Ok(ActionOutcome::done(PageAddress::new("cell"), &message))
}

/// Says which folders a new member gets, and what it may do.
async fn describe_opening(request: &PageRequest, role: MemberRole) -> PageResult<String> {
    let volumes = request.run(ListVolumesCommand).await?;
    let mounts = request.run(StatusCommand).await?.mounts;
    Ok(describe_admission(role, &volumes, &mounts))
}

pub(crate) async fn ask_admit(request: &PageRequest) -> PageResult<PageView> {
    let code = request.required("code")?;
    let opening = describe_opening(request, MemberRole::Admin).await?;
    let fields = html! {
        p { "Admit it only if the screen of your new machine shows exactly this code:" }
        p.pairing { (name(&code)) }
        p.muted { (name(opening)) }
    };
    let action = PageAddress::new("admit").with("code", code);
    let button = html! { button.primary { "Admit" } };
    Ok(PageView::question(
        MainTab::Cell,
        "Admit this machine?",
        &fields,
        action,
        button,
        &PageAddress::new("cell"),
    ))
}

pub(crate) async fn admit(request: &PageRequest) -> PageResult<ActionOutcome> {
    let member = request
        .run(AdmitCommand {
            code: request.required("code")?,
        })
        .await?;
    let message = html! { "Admitted " (name(&member.name)) ". If that machine asks, confirm the code there too." };
    Ok(ActionOutcome::done(PageAddress::new("cell"), &message))
}
