//! The commands of `cellfs ssh`: the keys of clients, the host key, and the two that sshd runs.

use std::io::Read;
use std::path::{Path, PathBuf};

use cellfs_base::ssh_key::SshPublicKey;
use cellfs_base::text_file;
use cellfs_cell::tokens::ssh_keys::{
    AddSshKeysCommand, HostKeyCommand, ListSshKeysCommand, RemoveSshKeyCommand, SshKeyReport,
};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_interfaces::ssh::forced;
use clap::{Args, Subcommand};

use super::args::OutputArgs;
use super::output::{TextTable, note_names, or_text, print_line};
use super::paths::{lexical, quoted};

#[derive(Debug, Subcommand)]
pub(super) enum SshSubcommand {
    /// Give public keys the rights of a token, on all nodes
    AddKey {
        /// The token's name
        token: String,
        /// File with a public key on each line, or - for standard input
        file: PathBuf,
        #[command(flatten)]
        show: OutputArgs,
    },
    /// Make all nodes refuse a public key
    RemoveKey {
        /// The key's fingerprint, as `cellfs ssh keys` shows it
        fingerprint: String,
        #[command(flatten)]
        show: OutputArgs,
    },
    /// List the public keys
    Keys(OutputArgs),
    /// Print the fingerprint of this node's host key
    Fingerprint(HostKeyArgs),
    /// Print this node's host key, for known_hosts
    HostKey(HostKeyArgs),
    /// Print the keys with their forced commands, for AuthorizedKeysCommand of sshd
    AuthorizedKeys {
        /// The node's --ssh-socket
        socket: PathBuf,
    },
    /// Run by sshd as the forced command of a key
    #[command(hide = true)]
    Session {
        socket: PathBuf,
        fingerprint: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct HostKeyArgs {
    /// Show the key that clients without Ed25519 get
    #[arg(long)]
    ecdsa: bool,
    #[command(flatten)]
    show: OutputArgs,
}

impl HostKeyArgs {
    fn print(&self, field: fn(&SshPublicKey) -> &String) -> CommandResult<()> {
        let host_key = self.show.call(&HostKeyCommand { ecdsa: self.ecdsa })?;
        self.show
            .print(&host_key, |host_key| print_line(field(host_key)))
    }
}

pub(super) fn run(command: SshSubcommand) -> CommandResult<()> {
    match command {
        SshSubcommand::AddKey { token, file, show } => {
            let text = read_keys(&file)?;
            print_change(
                "added",
                &show.call(&AddSshKeysCommand { token, text })?,
                &show,
            )
        }
        SshSubcommand::RemoveKey { fingerprint, show } => print_change(
            "removed",
            &show.call(&RemoveSshKeyCommand { fingerprint })?,
            &show,
        ),
        SshSubcommand::Keys(show) => show.print(&show.call(&ListSshKeysCommand)?, print_keys),
        SshSubcommand::Fingerprint(args) => args.print(|host_key| &host_key.fingerprint),
        SshSubcommand::HostKey(args) => args.print(|host_key| &host_key.key),
        SshSubcommand::AuthorizedKeys { socket } => print_authorized_keys(&lexical(&socket)),
        SshSubcommand::Session {
            socket,
            fingerprint,
        } => forced::run_session(&socket, fingerprint),
    }
}

/// Checks the keys here, so that a private key goes nowhere.
fn read_keys(file: &Path) -> CommandResult<String> {
    let mut bytes = Vec::new();
    let text = if file == Path::new("-") {
        std::io::stdin()
            .take(1 << 20)
            .read_to_end(&mut bytes)
            .map(|_| text_file::decode(&bytes))
    } else {
        text_file::read(file)
    };
    let text = text.map_err(|e| CommandError::failed(format!("{}: {e}", file.display())))?;
    let invalid = |why| CommandError::usage(format!("{}: {why}", file.display()));
    SshPublicKey::parse_all(&text).map_err(invalid)?;
    Ok(text)
}

fn print_change(verb: &str, report: &SshKeyReport, show: &OutputArgs) -> CommandResult<()> {
    note_names(
        "these members get the change when they reconnect",
        &report.unreached,
    );
    show.print(report, |report| {
        let mut keys = report.keys.iter();
        keys.try_for_each(|entry| {
            print_line(format!("{verb} {} {}", entry.key.fingerprint, entry.key.comment).trim_end())
        })
    })
}

fn print_keys(report: &SshKeyReport) -> CommandResult<()> {
    TextTable::new(&report.keys)
        .column("FINGERPRINT", |row| &row.key.fingerprint)
        .column("TOKEN", |row| or_text(row.token.as_ref(), "(--ssh-key)"))
        .column("STATE", |row| if row.valid { "valid" } else { "void" })
        .column("COMMENT", |row| &row.key.comment)
        .print_or("There are no keys. To add one: cellfs ssh add-key TOKEN FILE")
}

fn print_authorized_keys(socket: &Path) -> CommandResult<()> {
    let program = quoted(&std::env::current_exe()?);
    let path = quoted(socket);
    let command = format!("{program} ssh session {path}").replace('"', "\\\"");
    let mut keys = forced::list_keys(socket)?.into_iter();
    keys.try_for_each(|forced::AcceptedSshKey { fingerprint, text }| {
        print_line(format!(
            "restrict,command=\"{command} {fingerprint}\" {text}"
        ))
    })
}
