//! `cellfs kv`: sets this node's gossiped entries, and reads the entries of all members.

use clap::{Args, Subcommand};

use super::args::{OutputArgs, StateArgs};
use super::output::CommandOutput;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{ControlRequest, GossipRequest, MemberEntries};

#[derive(Debug, Subcommand)]
pub(super) enum KeyValueCommand {
    /// Set an entry of this node
    Set {
        /// The key
        key: String,
        /// The value
        #[arg(allow_hyphen_values = true)]
        value: String,
        #[command(flatten)]
        state: StateArgs,
    },
    /// Print a value of this node or of another member
    Get(EntryArgs),
    /// List the entries of all members
    List(OutputArgs),
    /// Delete an entry of this node
    Delete {
        /// The key
        key: String,
        #[command(flatten)]
        state: StateArgs,
    },
}

#[derive(Debug, Args)]
#[command(allow_missing_positional = true)]
pub(super) struct EntryArgs {
    /// The name or id of a member [default: this node]
    node: Option<String>,
    /// The key
    key: String,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(command: KeyValueCommand) -> CommandResult<()> {
    match command {
        KeyValueCommand::Set { key, value, state } => write(&state, key, Some(value)).map(drop),
        KeyValueCommand::Get(args) => get(args),
        KeyValueCommand::List(args) => list(&args),
        KeyValueCommand::Delete { key, state } => match write(&state, key.clone(), None)? {
            true => Ok(()),
            false => Err(no_entry("this node", &key)),
        },
    }
}

fn write(state: &StateArgs, key: String, value: Option<String>) -> CommandResult<bool> {
    let request = GossipRequest::Write { key, value };
    ControlClient::connect(&state.dir())?.call(ControlRequest::Gossip(request))
}

fn read(client: &mut ControlClient, node: Option<String>) -> CommandResult<MemberEntries> {
    client.call(ControlRequest::Gossip(GossipRequest::Read { node }))
}

fn no_entry(owner: &str, key: &str) -> CommandError {
    CommandError::failed(format!("{owner} has no entry {key:?}"))
        .hint("`cellfs kv list` shows all entries; only a node itself changes its entries")
}

fn get(args: EntryArgs) -> CommandResult<()> {
    let key = args.key;
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let member = read(&mut client, args.node)?;
    let value = member.entries.get(&key);
    let value = value.ok_or_else(|| no_entry(&member.name, &key))?;
    if !args.show.json {
        return CommandOutput::new().content(value);
    }
    let entry = serde_json::json!({
        "node": member.node, "name": member.name, "alive": member.alive, "key": key, "value": value,
    });
    CommandOutput::new().json(None, &entry)
}

fn list(args: &OutputArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.state.dir())?;
    let ids: Vec<String> = client.call(ControlRequest::Gossip(GossipRequest::Members))?;
    let members = ids.into_iter().map(|id| read(&mut client, Some(id)));
    let members = members.collect::<CommandResult<Vec<_>>>()?;
    if args.json {
        return CommandOutput::new().json(Some("members"), &members);
    }
    let mut rows = Vec::new();
    for member in members {
        let name = member.name + if member.alive { "" } else { " (unreachable)" };
        let row = |(key, value)| vec![name.clone(), key, value];
        rows.extend(member.entries.into_iter().map(row));
    }
    CommandOutput::new().table(&["NODE", "KEY", "VALUE"], &rows)
}
