//! Compares the tables of `docs/reference/cli.md` and `docs/reference/configuration.md` with `--help`, in both
//! directions.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use super::read_page;
use crate::harness::{program, run};

/// Returns the short help of a command such as `cellfs object stat`.
fn help(command: &str) -> String {
    let words = command.split(' ').skip(1);
    // `mount -h` has only the flags of the first day.
    let flag = if command == "cellfs mount" {
        "--help"
    } else {
        "-h"
    };
    run(Command::new(program()).env_clear().args(words).arg(flag))
}

/// Returns the first word of every entry in a section of a help text.
fn section_entries<'a>(help: &'a str, heading: &str) -> Vec<&'a str> {
    let lines = help.lines().skip_while(|line| *line != heading).skip(1);
    lines
        .map_while(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|word| !matches!(*word, "" | "help"))
        .collect()
}

/// Returns the commands on the first help page: those in its groups, and those that it only names.
fn top_commands() -> Vec<String> {
    let page = help("cellfs");
    let headings = page.lines().filter(|line| line.ends_with(':'));
    let grouped = headings.flat_map(|heading| section_entries(&page, heading));
    let named = page.lines().filter_map(|line| line.strip_prefix("Also: "));
    let all = grouped.chain(named.flat_map(|list| list.split(", ")));
    all.map(|name| format!("cellfs {name}")).collect()
}

/// Returns the help of every command that runs without a subcommand.
pub(crate) fn leaf_commands() -> BTreeMap<String, String> {
    let mut leaves = BTreeMap::new();
    let mut pending = top_commands();
    while let Some(command) = pending.pop() {
        let text = help(&command);
        let children = section_entries(&text, "Commands:");
        pending.extend(children.iter().map(|child| format!("{command} {child}")));
        if children.is_empty() || text.contains("\nArguments:") || text.contains("--json") {
            leaves.insert(command, text);
        }
    }
    leaves
}

fn flags_in(text: &str) -> BTreeSet<&str> {
    let words = text.split([' ', ',', '`', '[']);
    words.filter(|word| word.starts_with('-')).collect()
}

/// Maps the spellings of every option except `--help` to the description.
fn options(help: &str) -> BTreeMap<BTreeSet<&str>, String> {
    let mut options: Vec<(BTreeSet<&str>, String)> = Vec::new();
    for line in help.lines() {
        if line.starts_with("  -") || line.starts_with("      --") {
            let (names, text) = line.trim().split_once("  ").unwrap_or((line, ""));
            options.push((flags_in(names), text.to_owned()));
        } else if let Some((_, text)) = options.last_mut() {
            // clap moves the description of a long option to the next line.
            text.push_str(line);
        }
    }
    options.retain(|(names, _)| !names.contains("--help"));
    options.into_iter().collect()
}

/// Returns the value of a note such as `[default: 1]`.
fn note<'a>(description: &'a str, label: &str) -> Option<&'a str> {
    let (_, rest) = description.split_once(&format!("[{label}: "))?;
    Some(rest.split_once(']')?.0.trim_end_matches('='))
}

/// Returns the cells of the rows in every table whose header starts with `header`.
fn table_rows<'a>(page: &'a str, header: &str) -> Vec<Vec<&'a str>> {
    let tables = page.split(header).skip(1);
    tables
        .flat_map(|table| table.lines().skip(2).map_while(|row| row.strip_prefix('|')))
        .map(|row| {
            row.split('|')
                .map(|cell| cell.trim_matches([' ', '`']))
                .collect()
        })
        .collect()
}

#[test]
fn cli_page_lists_every_command_and_flag() {
    let page = read_page("reference/cli.md");
    let mut commands = leaf_commands();
    for row in table_rows(&page, "| Command | Flags |") {
        let (words, arguments): (Vec<_>, Vec<_>) = row[0]
            .split(' ')
            .partition(|word| word.starts_with(char::is_lowercase));
        let command = words.join(" ");
        let help = commands
            .remove(&command)
            .unwrap_or_else(|| panic!("the program has no `{command}`"));
        let actual = section_entries(&help, "Arguments:").join(" ");
        assert_eq!(
            arguments.join(" "),
            actual.replace(['<', '>'], ""),
            "arguments of `{command}`"
        );
        // The configuration page lists the flags of the commands that start a node.
        if matches!(command.as_str(), "cellfs mount" | "cellfs serve") {
            continue;
        }
        let mut documented = flags_in(row[1]);
        let without_node = [
            "version",
            "gossip eval",
            "exit-codes",
            "completions",
            "manual-pages",
            "ssh authorized-keys",
        ];
        if !without_node.contains(&words[1..].join(" ").as_str()) {
            documented.insert("--state");
        }
        let actual: BTreeSet<&str> = options(&help).into_keys().flatten().collect();
        assert_eq!(documented, actual, "flags of `{command}`");
    }
    assert!(commands.is_empty(), "cli.md lacks {:?}", commands.keys());
}

#[test]
fn cli_page_lists_every_exit_code() {
    let page = read_page("reference/cli.md");
    let rows = table_rows(&page, "| Code | Meaning |");
    let documented: Vec<&str> = rows.iter().map(|row| row[0]).collect();
    assert!(!documented.is_empty(), "cli.md has no exit codes");
    let listed = run(Command::new(program()).arg("exit-codes"));
    let codes = listed.lines().filter_map(|line| line.split(' ').next());
    assert_eq!(documented, codes.collect::<Vec<_>>());
}

#[test]
fn configuration_page_lists_every_setting() {
    let page = read_page("reference/configuration.md");
    let mount = help("cellfs mount");
    let serve = help("cellfs serve");
    let mut actual = options(&mount);
    actual.extend(options(&serve));
    let mut keys = BTreeSet::new();
    for row in table_rows(&page, "| Key | Flag | Variable | Default |") {
        let key = row[0];
        let flags = flags_in(row[1]);
        let variable = row[2];
        let default = row[3];
        let description = actual
            .remove(&flags)
            .unwrap_or_else(|| panic!("the program has no option {flags:?}"));
        assert_eq!(
            variable,
            note(&description, "env").unwrap_or("none"),
            "variable of {flags:?}"
        );
        // A default with spaces is prose, which the page may word differently.
        if let Some(value) = note(&description, "default").filter(|v| !v.contains(' ')) {
            assert_eq!(default, value, "default of {flags:?}");
        }
        if key != "none" {
            assert!(flags.contains(format!("--{key}").as_str()), "flag of {key}");
            keys.insert(key);
        }
    }
    assert!(actual.is_empty(), "the page lacks {:?}", actual.keys());
    assert_eq!(keys, cellfs_base::config::KEYS.iter().copied().collect());
}
