//! The commands `cellfs token create`, `list` and `revoke`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::duration;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_bytes;
use cellfs_cell::tokens::commands::{
    ListTokensCommand, NewTokenCommand, RevokeTokenCommand, TokenResponse, TokenSummary,
};
use cellfs_control::failure::{CommandError, CommandResult};
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{TextTable, format_time, or_text, print_json, print_line, print_note};
use super::volume_paths::{resolve_in_folder, select_volume};

#[derive(Debug, Subcommand)]
pub(super) enum TokenSubcommand {
    /// Create a token for HTTP, git and git-lfs on all nodes, and print it once
    Create(NewTokenArgs),
    /// List the tokens and links, without their secrets
    List(OutputArgs),
    /// Revoke a token or a link on all nodes; url:read and url:write replace the tokens of `cellfs volume url`
    #[command(aliases = ["rm", "delete"])]
    Remove {
        /// The token's name
        name: String,
        #[command(flatten)]
        show: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub(super) struct NewTokenArgs {
    /// A name for the token, shown as the author of its writes
    name: String,
    /// What the token may do; admin may also force-push the default branch and break git-lfs locks
    #[arg(long, default_value = "read", ignore_case = true)]
    rights: AccessRightsArg,
    #[command(flatten)]
    volume: VolumeArgs,
    /// Make the token valid for every volume, instead of --volume
    #[arg(long)]
    all_volumes: bool,
    /// Confine the token to this file or directory: from the root of the volume, or a path in a mounted folder
    #[arg(long, default_value = "/")]
    path: OsString,
    /// Show only the current files: no history, git, events or objects. A token with --path does so by default
    #[arg(long)]
    present_only: bool,
    /// Let a token with --path also read events, old versions and deleted files, even those from before its creation
    #[arg(long, conflicts_with = "present_only")]
    history: bool,
    /// Lifetime of the token: 10min, 24h, 30d, never
    #[arg(long, value_name = "DURATION", default_value = "never")]
    expires: String,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum AccessRightsArg {
    Read,
    Write,
    Admin,
}

impl NewTokenArgs {
    fn to_command(&self) -> CommandResult<NewTokenCommand> {
        AccessGrant::check_name(&self.name).map_err(CommandError::usage)?;
        let volume = self.volume.name()?;
        if self.all_volumes && volume.is_some() {
            return Err(CommandError::usage("--all-volumes contradicts --volume")
                .hint("leave out --volume, and unset CELLFS_VOLUME"));
        }

        // An unset shell variable must not widen the token to the whole volume.
        if self.path.is_empty() {
            return Err(CommandError::usage("--path is empty").hint("the whole volume is --path /"));
        }
        let path = VolumePath::new(self.path.as_bytes()).map_err(|why| {
            CommandError::usage(format!("--path: {why}")).hint("for example: --path /docs")
        })?;
        Ok(NewTokenCommand {
            name: self.name.clone(),
            rights: match self.rights {
                AccessRightsArg::Read => AccessRights::Read,
                AccessRightsArg::Write => AccessRights::Write,
                AccessRightsArg::Admin => AccessRights::Admin,
            },
            volume,
            all_volumes: self.all_volumes,
            path,
            expires_s: parse_lifetime(&self.expires)?,
            present_only: (self.present_only || self.history).then_some(self.present_only),
        })
    }
}

/// Parses the value of `--expires` into seconds.
pub(super) fn parse_lifetime(text: &str) -> CommandResult<Option<u64>> {
    let seconds = (text != "never").then(|| duration::parse_lifetime(text));
    seconds.transpose().map_err(|why| {
        CommandError::usage(format!("--expires {text}: {why}"))
            .hint("for example: --expires 30d, --expires never")
    })
}

pub(super) fn run(command: TokenSubcommand) -> CommandResult<()> {
    match command {
        TokenSubcommand::Create(args) => create(&args),
        TokenSubcommand::List(show) => list(&show),
        TokenSubcommand::Remove { name, show } => revoke(name, &show),
    }
}

pub(super) fn changed_token(response: &TokenResponse) -> CommandResult<&TokenSummary> {
    let token = response.tokens.first();
    token.ok_or_else(|| CommandError::bug("the node's response names no token"))
}

fn create(args: &NewTokenArgs) -> CommandResult<()> {
    let mut command = args.to_command()?;
    let mut client = args.show.connect()?;
    if !command.all_volumes
        && args.path != "/"
        && let Some(found) = resolve_in_folder(&mut client, Path::new(&args.path), &args.volume)?
    {
        print_note(format!("the token is for /{} in the volume", found.path));
        command.volume = found.volume;
        command.path = found.path;
    } else if !command.all_volumes {
        command.volume = select_volume(&mut client, &args.volume)?;
    }
    let response = client.call(&command)?;
    let token = changed_token(&response)?;
    if response.is_scope_missing {
        let volume = or_text(token.volume.as_ref(), "*");
        print_note(format!("volume {volume} has no /{} yet", token.path));
    }
    let consequence = "the token works there after they reconnect";
    note_members(&response.unreached, consequence);
    if args.show.json {
        let mut value = json!(token);
        value["token"] = json!(response.secret);
        value["unreached"] = json!(response.unreached);
        return print_json(&value);
    }
    print_line(response.secret.unwrap_or_default())
}

fn revoke(name: String, show: &OutputArgs) -> CommandResult<()> {
    let response = show.call(&RevokeTokenCommand { name })?;
    let name = &changed_token(&response)?.name;
    let consequence = "they accept the token until they reconnect";
    note_members(&response.unreached, consequence);
    if !response.own_tokens.is_empty() {
        print_note(
            "That ends the addresses of all volumes with these rights. `cellfs volume url` prints new ones.",
        );
    }
    let report = json!({ "name": name, "unreached": response.unreached });
    show.print(&report, |_| print_line(format!("revoked {name}")))
}

pub(super) fn note_members(names: &[String], consequence: &str) {
    if !names.is_empty() {
        let names = names.join(", ");
        print_note(format!("not confirmed by {names}: {consequence}"));
    }
}

fn describe_rights(token: &TokenSummary) -> String {
    let rights = format!("{:?}", token.rights).to_lowercase();
    let terms = token.terms.unwrap_or_default();
    let mut text = match terms.upload_bytes {
        Some(limit) => {
            let used = format_bytes(token.uploaded_bytes.unwrap_or(0));
            format!("link, {used} of {} uploaded", format_bytes(limit))
        }
        None if terms.link => "link".to_owned(),
        None if terms.present_only => format!("{rights}, present only"),
        None => rights,
    };
    if terms.upload_only {
        text += ", shows nothing";
    }
    if terms.has_password {
        text += ", password";
    }
    text
}

fn list(show: &OutputArgs) -> CommandResult<()> {
    let TokenResponse {
        mut tokens,
        own_tokens,
        ..
    } = show.call(&ListTokensCommand)?;
    if show.json {
        return print_json(&json!({ "tokens": tokens, "own_tokens": own_tokens }));
    }
    let has_named = !tokens.is_empty();
    let has_own = !own_tokens.is_empty();
    tokens.extend(own_tokens);
    TextTable::new(&tokens)
        .column("NAME", |row| &row.name)
        .column("RIGHTS", describe_rights)
        .column("VOLUME", |row| {
            or_text(row.volume_name.as_ref().or(row.volume.as_ref()), "*")
        })
        .column("PATH", |row| format!("/{}", row.path))
        .column("EXPIRES", |row| {
            or_text(row.expires.map(format_time), "never")
        })
        .column("STATE", |row| &row.state)
        .print()?;
    if has_own {
        print_note(
            "url:read and url:write stand for all addresses from `cellfs volume url`. Each opens one volume, on this node.",
        );
    }
    if !has_named {
        print_note("To make a token for all nodes: cellfs token create NAME");
    }
    Ok(())
}
