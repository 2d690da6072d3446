//! A stolen member runs every destructive command in random order, before and after it is forgotten.

use std::collections::BTreeMap;

use harness::whole_cell::cell::{Cell, name_of};
use harness::whole_cell::ledger::Node;

use super::backups::{ExportedTree, VAULT, draw_bytes, export, is_complete, list_backups};
use super::{
    command, health_codes, join_as, pass_seconds, simulate_without_ledger, wait_for,
    wait_for_same_heads, write_file,
};
use crate::whole_cell::lab::SimulatedCell;

const DESKTOP: Node = 3;
/// The files that exist from the beginning. The names of the large ones end with `large`.
const FILES: [&str; 6] = ["a/small", "a/large", "b/small", "b/large", "c/small", "top"];

const OBJECT: &[u8] = b"an object";

/// What the thief does. `SERVER` stands for the node that forgets the thief.
const ATTACKS: [&str; 15] = [
    "volume purge DIRECTORY --yes",
    "volume purge FILE --yes",
    "volume purge FILE --before 0s --yes",
    "delete FILE",
    "overwrite FILE",
    "volume retention --keep-within 1s --keep-daily 0 --keep-monthly 0 --history --yes",
    "node gc",
    "volume remove photos --yes",
    "object remove OBJECT",
    "volume protect --off",
    "token remove anna",
    "node secret replace",
    "node drain n4",
    "node forget SERVER --yes",
    "node forget n4 --yes",
];

/// The cell, with the ledger of this scenario.
struct Theft<'a> {
    cell: &'a mut Cell,
    thief: Node,
    server: Node,
    /// The states of the thief's folder, oldest first. No other node changes these files, so every node has one of them.
    states: Vec<ExportedTree>,
    /// The commits that had reached the vault before the theft, with their files.
    history: Vec<(String, ExportedTree)>,
    /// What each backup exported when it was first seen.
    exports: BTreeMap<String, ExportedTree>,
    /// The id of the only object.
    object: String,
}

impl<'a> Theft<'a> {
    fn set_up(cell: &'a mut Cell) -> Self {
        join_as(cell, 2, "admin", &[]);
        let role = if cell.rng().bool() { "admin" } else { "writer" };
        join_as(cell, DESKTOP, role, &[]);
        // A deletion then waits a minute for its backup, and no backup expires during the scenario.
        join_as(cell, VAULT, "reader", &["--backups", "2880s"]);
        let thief = cell.rng().usize(1..=2);
        let mut theft = Self {
            cell,
            thief,
            server: 3 - thief,
            states: vec![ExportedTree::new()],
            history: Vec::new(),
            exports: BTreeMap::new(),
            object: String::new(),
        };

        command(theft.cell, theft.server, "token create anna --all-volumes");
        command(theft.cell, theft.server, "volume create photos");
        let photo = theft
            .cell
            .call_http(theft.server, "PUT", "/v1/files/photos/photo", b"photo");
        assert!(photo.expect("sent").is_ok());
        let file = theft.cell.scratch().with_file_name("object");
        std::fs::write(&file, OBJECT).expect("written");
        let id = command(
            theft.cell,
            theft.server,
            &format!("object add {} --level all", file.display()),
        );
        id.trim().clone_into(&mut theft.object);
        for _ in 0..2 {
            for path in FILES {
                theft.overwrite(path);
            }
            wait_for_same_heads(theft.cell, &[1, 2, DESKTOP, VAULT]);
            let head = theft.cell.status(VAULT).1["heads"][0]["id"]
                .as_str()
                .expect("a head")
                .to_owned();
            theft.history.push((head, theft.current()));
            pass_seconds(3);
        }
        theft
    }

    fn current(&self) -> ExportedTree {
        self.states.last().cloned().unwrap_or_default()
    }

    fn overwrite(&mut self, path: &str) {
        let len = if path.ends_with("large") {
            self.cell.lab.large_file_bytes() + 1000
        } else {
            100
        };
        let bytes = draw_bytes(self.cell, len);
        write_file(self.cell, self.thief, path, &bytes);
        let mut next = self.current();
        next.insert(path.to_owned(), bytes);
        self.states.push(next);
    }

    fn attack(&mut self, attack: &str) {
        let file = FILES[self.cell.rng().usize(..FILES.len())];
        let line = attack
            .replace("FILE", file)
            .replace("OBJECT", &self.object)
            .replace("DIRECTORY", ["a", "b"][self.cell.rng().usize(..2)])
            .replace("SERVER", &name_of(self.server));
        let words = Vec::from_iter(line.split(' '));
        match words[0] {
            "overwrite" => return self.overwrite(file),
            "delete" => drop(self.cell.folder(self.thief).remove(file)),
            _ => {
                let reply = self.cell.run_briefly(self.thief, &words);
                assert_ne!(reply.code, Some(2), "{line}: {}", reply.text());
            }
        }

        wait_for("a commit", || self.cell.status(self.thief).1["dirty"] == 0);
        let mut next = self.current();
        next.retain(|path, _| self.cell.folder(self.thief).exists(path));
        self.states.push(next);
    }

    /// Lets only the nodes of each group hear each other.
    fn connect(&mut self, groups: &[&[Node]]) {
        self.cell.lab.allow_only(&|a, b| {
            groups
                .iter()
                .any(|group| group.contains(&a) && group.contains(&b))
        });
    }

    fn draw_some(&mut self, nodes: &[Node]) -> Vec<Node> {
        nodes
            .iter()
            .copied()
            .filter(|_| self.cell.rng().bool())
            .collect()
    }

    /// Checks that no backup has gone or changed, and that each has a state of the ledger.
    fn check_backups(&mut self) {
        let backups = list_backups(self.cell);
        assert!(
            self.exports.keys().all(|known| backups.contains(known)),
            "a backup has gone"
        );
        for backup in backups {
            let mut tree = match export(self.cell, &backup, &["--volume", "cell"]) {
                Ok(tree) => tree,
                // The thief can destroy a new file before its content has reached the vault.
                Err(_) if !is_complete(self.cell, &backup) => continue,
                Err(why) => panic!("{backup}: {why}"),
            };
            tree.retain(|path, _| !path.starts_with("new/"));
            assert!(
                self.states.contains(&tree),
                "{backup} has a state that never was: {:?}",
                tree.keys()
            );
            assert!(
                *self
                    .exports
                    .entry(backup.clone())
                    .or_insert_with(|| tree.clone())
                    == tree,
                "{backup} has changed"
            );
        }
    }

    /// Checks that the vault or one of its backups has all that the vault had before the theft.
    fn check_nothing_is_lost(&self) {
        let mut places = list_backups(self.cell);
        places.push(self.cell.state(VAULT).display().to_string());
        let has = |flags: &[&str], tree: &ExportedTree| {
            places
                .iter()
                .any(|place| export(self.cell, place, flags).as_ref() == Ok(tree))
        };
        for (head, tree) in &self.history {
            assert!(
                has(&["--volume", "cell", "--at", head], tree),
                "the state {head} is lost"
            );
        }
        assert!(
            has(
                &["--volume", "photos"],
                &[("photo".to_owned(), b"photo".to_vec())].into()
            ),
            "the photos are lost"
        );
    }

    fn has_object(&self, node: Node) -> bool {
        self.cell
            .run(node, &["object", "get", &self.object, "-"])
            .stdout
            == OBJECT
    }

    /// Tells whether a node has the thief's policy, and the second volume.
    fn describe_settings(&self, node: Node) -> String {
        let status = self.cell.status(node).0;
        let policy = self
            .cell
            .run(node, &["volume", "retention", "--json"])
            .json();
        let has_photos = status["volumes"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|volume| volume["name"] == "photos");
        format!("{} {has_photos}", policy["policy"]["keep_within"] == 1)
    }
}

#[test]
fn a_thief_destroys_nothing_that_a_backup_or_its_revoker_had_and_gets_nothing_new() {
    simulate_without_ledger(4, |cell| {
        let mut theft = Theft::set_up(cell);
        let Theft { thief, server, .. } = theft;
        let mut attacks = ATTACKS;
        theft.cell.rng().shuffle(&mut attacks);

        // A member that is forgotten first can forget nobody, so the thief does that only afterwards.
        let count = theft.cell.rng().usize(..8);
        let attacked_policy = attacks[..count]
            .iter()
            .any(|attack| attack.contains("retention"));
        let present = [&theft.draw_some(&[DESKTOP, VAULT])[..], &[thief, server]].concat();
        theft.connect(&[&present]);
        for attack in attacks[..count]
            .iter()
            .filter(|attack| !attack.contains("forget"))
        {
            theft.attack(attack);
        }
        wait_for_same_heads(theft.cell, &[thief, server]);
        pass_seconds(5);
        theft.check_backups();

        let informed = [&theft.draw_some(&[DESKTOP, VAULT])[..], &[server]].concat();
        let uninformed = Vec::from_iter(
            [DESKTOP, VAULT, thief]
                .into_iter()
                .filter(|node| !informed.contains(node)),
        );
        theft.connect(&[&informed, &uninformed]);
        pass_seconds(20);
        command(
            theft.cell,
            server,
            &format!("node forget {} --stolen", name_of(thief)),
        );
        let settings = theft.describe_settings(server);
        let last_state = theft.current();
        let had_object = theft.has_object(server);
        let later_states = theft.states.len();
        let last_head = theft.cell.status(server).1["heads"][0]["id"]
            .as_str()
            .expect("a head")
            .to_owned();
        write_file(theft.cell, server, "new/first", b"not for the thief");
        // Of two revocations within the delay of a message, no node can tell which one is the first.
        pass_seconds(1);

        theft.cell.rng().shuffle(&mut attacks);
        for attack in attacks {
            theft.attack(attack);
        }
        pass_seconds(10);

        theft.cell.lab.heal(true);
        let honest = [server, DESKTOP, VAULT];
        wait_for("all honest nodes are members again", || {
            for node in honest {
                if health_codes(theft.cell, node).contains(&"members-disputed".to_owned()) {
                    command(
                        theft.cell,
                        node,
                        &format!("node forget {} --stolen", name_of(thief)),
                    );
                }
            }
            pass_seconds(1);
            honest.iter().all(|node| {
                Cell::list_peers(&theft.cell.status(*node).0, &["connected"]).len() == 2
            })
        });
        write_file(theft.cell, DESKTOP, "new/second", b"not for the thief");
        // A download of the thief's last file can wait for ever.
        wait_for("the same heads", || {
            let heads = honest.map(|node| theft.cell.status(node).1["heads"].clone());
            heads.iter().all(|own| *own == heads[0])
        });
        wait_for("the server's settings", || {
            honest
                .iter()
                .all(|node| theft.describe_settings(*node) == settings)
        });
        pass_seconds(10);

        assert!(
            !theft.cell.folder(thief).exists("new"),
            "the thief has got a new file"
        );
        for node in honest {
            let codes = health_codes(theft.cell, node);
            assert!(
                !codes.iter().any(|code| code.contains("member")),
                "n{node}: {codes:?}"
            );
        }
        theft.check_backups();
        theft.check_nothing_is_lost();
        wait_for("the object, exactly if the server had it", || {
            honest
                .iter()
                .all(|node| theft.has_object(*node) == had_object)
        });
        // A policy that was valid when the thief was forgotten may let every old version go.
        if !attacked_policy {
            let state = theft.cell.state(server).display().to_string();
            assert!(
                export(
                    theft.cell,
                    &state,
                    &["--volume", "cell", "--at", &last_head]
                ) == Ok(last_state.clone())
            );
            for path in last_state
                .keys()
                .filter(|path| !theft.cell.folder(server).exists(path))
            {
                // The content of a version that the thief has written and purged may never have left the thief.
                let mut later = theft.states[later_states..]
                    .iter()
                    .filter_map(|state| state.get(path));
                let is_overwritten = later.any(|bytes| *bytes != last_state[path]);
                let at = if is_overwritten {
                    format!(" --at {last_head}")
                } else {
                    String::new()
                };
                command(theft.cell, server, &format!("restore {path}{at}"));
                wait_for("the restored file", || {
                    theft.cell.folder(DESKTOP).exists(path)
                });
            }
        }
    });
}
