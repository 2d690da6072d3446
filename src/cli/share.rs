//! The command `cellfs share`: prints a link to a file or directory.

use std::io::{self, BufRead, IsTerminal, Read};
use std::path::PathBuf;

use cellfs_base::access::AccessGrant;
use cellfs_base::readable::{format_bytes, format_names};
use cellfs_base::secret_text::SecretText;
use cellfs_base::size;
use cellfs_cell::members::secret_lookalikes::find_lookalike;
use cellfs_cell::tokens::commands::TokenSummary;
use cellfs_cell::tokens::links::{ShareCommand, SharedLink};
use cellfs_cell::tokens::passwords::PASSWORD_BYTES_MAX;
use cellfs_cell::tokens::reach::LinkAudience;
use cellfs_control::failure::{CommandError, CommandResult};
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
    /// Lifetime of the link: 10min, 24h, 30d, 1y, never
    #[arg(long, value_name = "DURATION", default_value = "7d")]
    expires: String,
    /// Let the guest add new files to the directory, up to this size in all, such as 500M
    #[arg(long, value_name = "SIZE")]
    upload: Option<String>,
    /// With --upload: show the guest nothing, and give an upload a free name if its own is taken
    #[arg(long, requires = "upload")]
    upload_only: bool,
    /// Also require a password, which the command reads from standard input
    #[arg(long)]
    password: bool,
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

fn read_password() -> CommandResult<SecretText> {
    if io::stdin().is_terminal() {
        print_note("Type the password for the link. It is visible as you type.");
    }
    // A longer line is refused by the node, so there is no need to read all of it.
    let mut input = io::stdin().lock().take(2 * PASSWORD_BYTES_MAX as u64);
    let mut line = String::new();
    input.read_line(&mut line).map_err(|error| {
        CommandError::usage(format!(
            "cannot read the password from standard input: {error}"
        ))
    })?;
    let text = line.strip_prefix('\u{feff}').unwrap_or(&line);
    let password = text.trim_end_matches(['\r', '\n']);

    let mut traps = Vec::from_iter(find_lookalike(password));
    if password.trim_matches(' ') != password {
        traps.push("a space at its start or end".to_owned());
    }
    if !traps.is_empty() {
        let traps = format_names(&traps);
        print_note(format!(
            "Warning: the password has {traps}, so a guest who types it by hand may be refused."
        ));
    }
    Ok(SecretText(password.to_owned()))
}

pub(super) fn run(args: &ShareArgs) -> CommandResult<()> {
    let expires_s = parse_lifetime(&args.expires)?;
    let upload_bytes = args.upload.as_deref().map(parse_upload).transpose()?;
    if let Some(name) = &args.name {
        AccessGrant::check_name(name).map_err(CommandError::usage)?;
    }

    let mut client = args.show.connect()?;
    let target = resolve_target(&mut client, &args.path, &args.volume, &args.show.state)?;
    let link = client.call(&ShareCommand {
        target,
        name: args.name.clone(),
        expires_s,
        upload_bytes,
        upload_only: args.upload_only,
        password: args.password.then(read_password).transpose()?,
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
        explain(&link, token);
    }
    note_members(
        &link.created.unreached,
        "the link works on this node, and those machines learn of it when they reconnect",
    );
    Ok(())
}

/// Says what the link gives, and how it ends.
fn explain(link: &SharedLink, token: &TokenSummary) {
    let terms = token.terms.unwrap_or_default();
    let what = match (token.path.is_root(), link.is_directory) {
        (true, _) => "the whole folder".to_owned(),
        (_, true) => format!("the files in /{}", token.path),
        (_, false) => format!("/{}", token.path),
    };
    let rights = match terms.upload_bytes.map(format_bytes) {
        Some(size) if terms.upload_only => {
            format!("add up to {size} to /{}, and read nothing", token.path)
        }
        Some(size) => format!("read {what}, and add up to {size}"),
        None => format!("read {what}"),
    };
    let end = token
        .expires
        .map(|end| format!(", until {}", format_time(end)));
    print_note(format!(
        "The link lets a guest {rights}{}.",
        end.unwrap_or_default()
    ));
    if link.is_directory && !terms.upload_only {
        print_note("A browser shows the files, and curl gets a ZIP archive.");
    }
    if terms.upload_bytes.is_some() {
        print_note("`curl -T FILE LINK` adds a file.");
    }
    if terms.has_password {
        print_note("A browser asks for the password, with any user name. curl needs `-u guest`.");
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
