//! `cellfs gossip kv`: sets this node's gossiped entries, and reads the entries of all members.

use std::io::{self, IsTerminal};

use cellfs_cell::messages::commands::{EntryOwnersCommand, ReadEntriesCommand, WriteEntryCommand};
use cellfs_control::failure::{CommandError, CommandResult};
use clap::{Args, Subcommand};

use super::args::{OutputArgs, StateArgs};
use super::output::{TextTable, print_json, print_json_list, print_line, print_raw};

#[derive(Debug, Subcommand)]
pub(super) enum KeyValueSubcommand {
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
    /// Remove an entry of this node
    #[command(aliases = ["rm", "delete"])]
    Remove {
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

pub(super) fn run(command: KeyValueSubcommand) -> CommandResult<()> {
    match command {
        KeyValueSubcommand::Set { key, value, state } => write(&state, key, Some(value)).map(drop),
        KeyValueSubcommand::Get(args) => get(args),
        KeyValueSubcommand::List(args) => list(&args),
        KeyValueSubcommand::Remove { key, state } => {
            if write(&state, key.clone(), None)? {
                Ok(())
            } else {
                Err(no_entry("this node", &key))
            }
        }
    }
}

fn write(state: &StateArgs, key: String, value: Option<String>) -> CommandResult<bool> {
    state.call(&WriteEntryCommand { key, value })
}

fn no_entry(owner: &str, key: &str) -> CommandError {
    CommandError::failed(format!("{owner} has no entry {key:?}"))
        .hint("`cellfs gossip kv list` shows all entries; only a node itself changes its entries")
}

fn get(args: EntryArgs) -> CommandResult<()> {
    let key = args.key;
    let member = args.show.call(&ReadEntriesCommand { node: args.node })?;
    let value = member.entries.get(&key);
    let value = value.ok_or_else(|| no_entry(&member.name, &key))?;
    if !args.show.json {
        // A pipe gets the value unchanged, and a terminal gets no control characters.
        return if io::stdout().is_terminal() {
            value.split('\n').try_for_each(print_line)
        } else {
            print_raw(value)
        };
    }
    let entry = serde_json::json!({
        "node": member.node, "name": member.name, "alive": member.alive, "key": key, "value": value,
    });
    print_json(&entry)
}

fn list(args: &OutputArgs) -> CommandResult<()> {
    let mut client = args.connect()?;
    let ids = client.call(&EntryOwnersCommand)?.into_iter();
    let members = ids.map(|id| client.call(&ReadEntriesCommand { node: Some(id) }));
    let members = members.collect::<CommandResult<Vec<_>>>()?;
    if args.json {
        return print_json_list("members", &members);
    }

    let mut rows = Vec::new();
    for member in &members {
        rows.extend(member.entries.iter().map(|entry| (member, entry)));
    }
    TextTable::new(&rows)
        .column("NODE", |(member, ..)| {
            if member.alive {
                member.name.clone()
            } else {
                format!("{} (unreachable)", member.name)
            }
        })
        .column("KEY", |(_, (key, _))| key)
        .column("VALUE", |(_, (_, value))| value)
        .print_or("No node has an entry. To set one: cellfs gossip kv set KEY VALUE")
}
