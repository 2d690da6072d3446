//! The command `cellfs share`: prints a link to a file or directory.

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use cellfs_base::access::AccessGrant;
use cellfs_base::readable::format_bytes;
use cellfs_base::size;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_services::tokens::commands::TokenSummary;
use cellfs_services::tokens::links::{ShareCommand, SharedLink};
use cellfs_services::tokens::reach::LinkAudience;
use clap::Args;
use serde_json::json;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{format_time, print_json, print_line, print_note};
use super::tokens::{changed_token, note_members, parse_lifetime};
use super::volume_paths::resolve_target;

#[derive(Debug, Args)]
pub(super) struct ShareArgs {
    /// File or directory: a path in a mounted folder, or relative to the root of --volume
    path: PathBuf,
    /// Lifetime of the link: 10min, 24h, 30d, never
    #[arg(long, value_name = "DURATION", default_value = "7d")]
    expires: String,
    /// Let the guest add new files to the directory, up to this size in all, such as 500M
    #[arg(long, value_name = "SIZE")]
    upload: Option<String>,
    /// Name of the link in `cellfs token list`, and author of its uploads [default: a random name]
    #[arg(long)]
    name: Option<String>,
    /// Host in the link, with an optional port [default: this machine's address, or 127.0.0.1 if the node has no TLS]
    #[arg(long, value_name = "HOST[:PORT]")]
    host: Option<String>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

fn parse_upload(text: &str) -> CommandResult<u64> {
    let bytes = size::parse_with_unit(text).and_then(|bytes| match bytes {
        0 => Err("the size must be above 0"),
        _ => Ok(bytes),
    });
    bytes.map_err(|why| {
        CommandError::usage(format!("--upload {text}: {why}")).hint("for example: --upload 500M")
    })
}

pub(super) fn run(args: &ShareArgs) -> CommandResult<()> {
    let expires_s = parse_lifetime(&args.expires)?;
    let upload_bytes = args.upload.as_deref().map(parse_upload).transpose()?;
    if let Some(name) = &args.name {
        AccessGrant::check_name(name).map_err(CommandError::usage)?;
    }

    let mut client = args.show.connect()?;
    let target = resolve_target(&mut client, &args.path, &args.volume)?;
    let link = client.call(&ShareCommand {
        target,
        name: args.name.clone(),
        expires_s,
        upload_bytes,
        host: args.host.clone(),
    })?;
    let token = changed_token(&link.created)?;
    if args.show.json {
        let mut value = json!(token);
        value["url"] = json!(link.url);
        value["audience"] = json!(link.reach.audience);
        value["unreached"] = json!(link.created.unreached);
        print_json(&value)?;
    } else {
        print_line(&link.url)?;
    }

    if let Some(advice) = &link.reach.advice {
        print_note(advice);
    }
    if io::stdout().is_terminal() && !args.show.json {
        explain(&link, token, upload_bytes);
    }
    note_members(
        &link.created.unreached,
        "the link works on this node, and those machines learn of it when they reconnect",
    );
    note_members(
        &link.created.outdated,
        "the link works on this node, but those machines refuse it until they are upgraded",
    );
    Ok(())
}

/// Says what the link gives, and how it ends.
fn explain(link: &SharedLink, token: &TokenSummary, upload_bytes: Option<u64>) {
    let what = match (token.path.is_root(), link.is_directory) {
        (true, _) => "the whole folder".to_owned(),
        (_, true) => format!("the files in /{}", token.path),
        (_, false) => format!("/{}", token.path),
    };
    let adding = upload_bytes.map(|bytes| format!(", and add up to {}", format_bytes(bytes)));
    let end = token
        .expires
        .map(|end| format!(", until {}", format_time(end)));
    print_note(format!(
        "The link lets a guest read {what}{}{}.",
        adding.unwrap_or_default(),
        end.unwrap_or_default()
    ));
    if link.is_directory {
        let upload = upload_bytes.map_or("", |_| " `curl -T FILE LINK` adds a file.");
        print_note(format!(
            "A browser shows the files, and curl gets a ZIP archive.{upload}"
        ));
    }
    print_note(format!("To revoke it: cellfs token remove {}", token.name));
    if link.reach.audience == LinkAudience::Network {
        print_note("The link works while this machine runs, for guests who can reach its address.");
    } else {
        print_note(
            "A new link does not end this one, which also works for other machines once you let them in.",
        );
    }
    if link.reach.self_signed {
        print_note(
            "The node's certificate is self-signed, so a browser warns once, and curl needs -k.",
        );
    }
}
