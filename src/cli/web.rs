//! The command `cellfs web`: prints a link to the node's web page, and opens it on a desktop.

use std::io::{self, IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cellfs_base::durable;
use cellfs_base::readable::format_seconds;
use cellfs_cell::tokens::reach::{LinkAudience, LinkReach, ReachCommand};
use cellfs_control::failure::CommandResult;
use cellfs_interfaces::web::link::{WebLink, WebLinkCommand};
use cellfs_interfaces::web::qr_code;
use clap::Args;
use maud::{DOCTYPE, html};

use super::args::{OutputArgs, StateArgs};
use super::output::{print_json, print_line, print_note};
use super::volume_paths::require_folder;

#[derive(Debug, Args)]
pub(super) struct WebArgs {
    /// A folder of the cell whose page to open
    #[arg(value_name = "FOLDER")]
    path: Option<PathBuf>,
    /// Only print the link, and open no browser
    #[arg(long)]
    print: bool,
    /// The host in the link, such as the near end of an SSH tunnel
    #[arg(long, value_name = "HOST[:PORT]")]
    host: Option<String>,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &WebArgs) -> CommandResult<()> {
    if let Some(path) = &args.path {
        require_folder(&mut args.show.connect()?, path)?;
    }
    let host = args.host.clone();
    let link = args.show.call(&WebLinkCommand { host })?;
    let reach = warn_if_refused(&args.show.state, args.host.clone());
    if args.show.json {
        return print_json(&link);
    }
    print_line(&link.url)?;
    if !io::stdout().is_terminal() {
        return Ok(());
    }

    let lifetime = format_seconds(link.expires_s);
    let is_opened = !args.print && has_desktop() && open_browser(args, &link).is_ok();
    print_note(if is_opened {
        format!("Opening a browser. If none appears, use the link within {lifetime}.")
    } else {
        format!("Open this link in a browser. It works once, within {lifetime}.")
    });
    match reach.map(|reach| (reach.audience, reach.advice)) {
        Some((LinkAudience::Network, _)) => show_qr_code(&link),
        Some((LinkAudience::ThisMachine, advice)) if !is_opened && args.host.is_none() => {
            print_note(advice.unwrap_or_default());
            print_note(describe_tunnel(&link));
        }
        _ => {}
    }
    Ok(())
}

/// Warns if the node would refuse a link with this host.
pub(super) fn warn_if_refused(state: &StateArgs, host: Option<String>) -> Option<LinkReach> {
    let reach = state.call(&ReachCommand { host }).ok()?;
    if let (LinkAudience::Nobody, Some(advice)) = (reach.audience, &reach.advice) {
        print_note(format!("Warning: {advice}"));
    }
    Some(reach)
}

fn show_qr_code(link: &WebLink) {
    print_note("A phone in the same network can scan this code:");
    for line in qr_code::draw_for_terminal(&link.url) {
        // Scanners expect dark on light, whatever the colours of the terminal are.
        let _ = writeln!(io::stderr(), "\x1b[30;107m{line}\x1b[0m");
    }
    if let Some(fingerprint) = &link.fingerprint {
        print_note(
            "The browser warns once, because the certificate is self-signed. Its SHA-256 fingerprint is:",
        );
        print_note(format!("  {fingerprint}"));
    }
}

fn describe_tunnel(link: &WebLink) -> String {
    let port = link.listen.port();
    let near = if link.listen.is_ipv6() {
        "[::1]"
    } else {
        "127.0.0.1"
    };
    format!(
        "Or open a tunnel from the other machine: ssh -L {near}:{port}:{near}:{port} THIS-MACHINE"
    )
}

/// Opens a link of its own where the node has one for this machine, so that the printed link stays for a phone.
fn open_browser(args: &WebArgs, link: &WebLink) -> io::Result<()> {
    let url = link.loopback_url.as_ref().filter(|_| args.host.is_none());
    open(url.unwrap_or(&link.url), &args.show.state.dir())
}

/// A browser must not run as root, which is the user under `sudo`.
fn has_desktop() -> bool {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    (is_set("DISPLAY") || is_set("WAYLAND_DISPLAY")) && !rustix::process::geteuid().is_root()
}

/// Passes the link in a private file, because other users can read a program's arguments.
fn open(url: &str, state: &Path) -> io::Result<()> {
    let page = html! {
        (DOCTYPE)
        meta http-equiv="refresh" content={ "0; url=" (url) };
        a href=(url) { "Open cellfs" }
    };
    let file = state.join("web-link.html");
    durable::replace(&file, page.into_string().as_bytes(), 0o600)?;
    let mut opener = Command::new("xdg-open");
    opener.arg(file).process_group(0).stdin(Stdio::null());
    opener
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map(drop)
}
