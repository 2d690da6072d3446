//! The command `cellfs web`: prints a link to the node's web page, and opens it on a desktop.

use std::io::{self, IsTerminal};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use cellfs_base::durable;
use cellfs_base::readable::format_seconds;
use cellfs_control::failure::CommandResult;
use cellfs_interfaces::web::link::{WebLink, WebLinkCommand};
use clap::Args;
use maud::{DOCTYPE, html};

use super::args::OutputArgs;
use super::output::{print_json, print_line, print_note};

#[derive(Debug, Args)]
pub(super) struct WebArgs {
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
    let host = args.host.clone();
    let link = args.show.call(&WebLinkCommand { host })?;
    if args.show.json {
        return print_json(&link);
    }
    print_line(&link.url)?;
    if !io::stdout().is_terminal() {
        return Ok(());
    }

    let lifetime = format_seconds(link.expires_s);
    let is_opened = !args.print && has_desktop() && open(&link, &args.show.state.dir()).is_ok();
    print_note(if is_opened {
        format!("Opening a browser. If none appears, use the link within {lifetime}.")
    } else {
        format!("Open this link in a browser. It works once, within {lifetime}.")
    });
    if link.local_only && !is_opened && args.host.is_none() {
        print_note(describe_access(&link));
    }
    Ok(())
}

/// Tells how a browser reaches a node that has no TLS.
fn describe_access(link: &WebLink) -> String {
    let ip = link.listen.ip();
    let port = link.listen.port();
    if !ip.is_loopback() && !ip.is_unspecified() {
        return format!(
            "On {ip}, the node answers browsers only with --tls-cert and --tls-key, or with --plain-http."
        );
    }
    let near = if ip.is_ipv6() { "[::1]" } else { "127.0.0.1" };
    format!("From another machine, first run: ssh -L {near}:{port}:{near}:{port} THIS-MACHINE")
}

/// A browser must not run as root, which is the user under `sudo`.
fn has_desktop() -> bool {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    (is_set("DISPLAY") || is_set("WAYLAND_DISPLAY")) && !rustix::process::geteuid().is_root()
}

/// Passes the link in a private file, because other users can read a program's arguments.
fn open(link: &WebLink, state: &Path) -> io::Result<()> {
    let page = html! {
        (DOCTYPE)
        meta http-equiv="refresh" content={ "0; url=" (link.url) };
        a href=(link.url) { "Open cellfs" }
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
