//! Runs every command that takes a path or a volume from each kind of working directory, on a machine that has two cells
//! with two volumes each. `rows` has the table.

mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use harness::TestCluster;
use serde_json::{Value, json};

use self::rows::{Effect, Outside, Row, list_rows};
use super::assert_contains;
use super::machine::{BareMachine, ScriptResult};
use crate::docs::reference::list_commands_with_target;

/// A volume of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Folder {
    dir: &'static str,
    cell: &'static str,
    volume: &'static str,
    /// The other volume of the same cell.
    sibling: &'static str,
    port: u16,
}

/// Both cells have a volume `cell`, so its name alone does not lead to the right one.
#[rustfmt::skip]
const FOLDERS: [Folder; 4] = [
    Folder { dir: "docs", cell: "default", volume: "cell", sibling: "photos", port: 3901 },
    Folder { dir: "photos", cell: "default", volume: "photos", sibling: "cell", port: 3901 },
    Folder { dir: "trip", cell: "trip", volume: "cell", sibling: "maps", port: 3902 },
    Folder { dir: "maps", cell: "trip", volume: "maps", sibling: "cell", port: 3902 },
];
const DOCS: Folder = FOLDERS[0];
const PHOTOS: Folder = FOLDERS[1];
const TRIP: Folder = FOLDERS[2];
const MAPS: Folder = FOLDERS[3];

/// The default cell starts again with its second folder, which must not become its default volume.
const START: &str = r"
cellfs mount docs --listen 127.0.0.1:3901; cellfs mount photos --volume photos
cellfs node stop; cellfs mount photos --listen 127.0.0.1:3901; cellfs mount docs
cellfs mount trip --cell trip --listen 127.0.0.1:3902; cellfs mount maps --cell trip --volume maps
cellfs mount stopped --state state --listen 127.0.0.1:3903; cellfs node stop --state state
mkdir bound
";

/// Gives each volume the same names with different content.
const FILL: &str = r#"
cd $TOP; mkdir sub locked sub/locked
echo "local-*" >.cellfsignore; touch local-$MARK
for text in old new; do echo $text $MARK | tee notes sub/notes >$MARK-$text; cellfs sync; done
rm $MARK-old; cellfs sync
echo $MARK | cellfs object add - $NAMED >~/id-$MARK
cellfs volume retention --keep-within 30d --yes $NAMED
git clone -q "$(cellfs volume url --write $NAMED)" ~/clone-$MARK
git -C ~/clone-$MARK push -q origin HEAD:refs/heads/other
"#;

/// A kind of working directory.
#[derive(Clone, Copy, Debug)]
struct Place {
    dir: &'static str,
    /// The folder around the directory, and the path from its top with a final slash.
    inside: Option<(Folder, &'static str)>,
}

/// One way to run a row.
#[derive(Clone, Copy, Debug)]
struct Trial {
    /// Whether flags or absolute paths name a folder in which the command does not run.
    names_target: bool,
    has_terminal: bool,
}

/// What commands can change, by folder. The key of a cell has all that belongs to none of its folders.
type MachineState = BTreeMap<String, Vec<Value>>;

/// Returns the lines that set the variables of the table for a folder.
fn describe_folder(folder: Folder, below: &str) -> String {
    let Folder {
        dir,
        cell,
        volume,
        sibling,
        port,
    } = folder;
    format!(
        "export TOP=~/{dir} HERE=~/{dir}/{below} MARK={dir} VOLUME={volume} SIBLING={sibling} \
         NODE=http://127.0.0.1:{port} CELL='--cell {cell}' NAMED='--cell {cell} --volume {volume}'\n"
    )
}

fn run_for_each_folder(machine: &BareMachine, variables: &str, script: &str) {
    let parts = FOLDERS.map(|folder| format!("{}{script}\n", describe_folder(folder, "")));
    machine.run(&format!("{variables}{}", parts.concat()));
}

fn start_machine(lab: &TestCluster) -> BareMachine {
    let [machine] = BareMachine::start_all(lab, ["desktop"]);
    machine.run(START);
    run_for_each_folder(&machine, "", FILL);
    machine.run("mount --bind photos/sub bound");
    machine
}

fn read_state(machine: &BareMachine) -> MachineState {
    let mut script = Vec::new();
    for cell in ["default", "trip"] {
        for command in ["volume list", "status", "token list", "node tickets"] {
            script.push(format!("cellfs {command} --cell {cell} --json"));
        }
    }
    for Folder { cell, volume, .. } in FOLDERS {
        for command in ["volume retention", "object list"] {
            script.push(format!(
                "cellfs {command} --cell {cell} --volume {volume} --json"
            ));
        }
        let state = if cell == "trip" {
            "cellfs-cells/trip"
        } else {
            "cellfs"
        };
        let pins = format!("/var/lib/{state}/volumes/{volume}/pins");
        script.push(format!(
            "if [ -e {pins} ]; then cksum <{pins} | cut -d ' ' -f 1; else echo 0; fi"
        ));
    }
    let text = machine.run(&format!("exec 2>/dev/null\n{}", script.join("\n")));
    let mut answers = serde_json::Deserializer::from_str(&text).into_iter::<Value>();
    let mut next = || answers.next().expect("an answer").expect("JSON");

    let mut state = MachineState::new();
    for cell in ["default", "trip"] {
        let [volumes, status, tokens, tickets] = [(); 4].map(|()| next());
        let mut add = |list: &Value, key: &str, fields: &[&str]| {
            for item in list.as_array().into_iter().flatten() {
                let is_owner = |folder: &Folder| folder.cell == cell && item[key] == folder.volume;
                let owner = FOLDERS.into_iter().find(is_owner);
                let owner =
                    owner.map_or_else(|| format!("cell {cell}"), |folder| folder.dir.to_owned());
                let values = fields.iter().map(|field| item.pointer(field));
                state
                    .entry(owner)
                    .or_default()
                    .push(json!(Vec::from_iter(values)));
            }
        };
        add(
            &volumes["volumes"],
            "name",
            &["/name", "/renamed_to", "/view", "/default_branch"],
        );
        add(
            &status["volumes"],
            "name",
            &["/limits/quota", "/limits/protected"],
        );
        add(&status["mirrors"], "volume", &["/url"]);
        add(&status["ordering"]["directories"], "volume", &["/path"]);
        add(&tokens["tokens"], "volume", &["/name"]);
        add(&tickets["tickets"], "volume", &["/id"]);
    }
    for folder in FOLDERS {
        let [retention, objects, pins] = [(); 3].map(|()| next());
        let facts = [
            retention["policy"].clone(),
            objects["objects"].clone(),
            pins,
        ];
        state
            .entry(folder.dir.to_owned())
            .or_default()
            .extend(facts);
    }
    state
}

fn list_changed(before: &MachineState, after: &MachineState) -> BTreeSet<String> {
    let keys = before.keys().chain(after.keys());
    keys.filter(|key| before.get(*key) != after.get(*key))
        .cloned()
        .collect()
}

/// Runs the rows from one place.
struct TableRun {
    machine: BareMachine,
    place: Place,
    /// The state after the last trial, unless a script has run since.
    known_state: Option<MachineState>,
    /// Counts the trials, and so gives each its own names.
    number: u32,
}

impl TableRun {
    /// Returns what is wrong, if anything.
    fn try_row(&mut self, row: &Row, trial: Trial) -> Result<(), String> {
        self.number += 1;
        let is_undecided = !trial.names_target && self.place.inside.is_none();
        let (folder, below) = match self.place.inside {
            _ if trial.names_target => (TRIP, ""),
            Some(inside) => inside,
            None => (DOCS, ""),
        };
        let counter = format!("export N={} BELOW={below}\n", self.number);
        let variables = counter.clone() + &describe_folder(folder, below);
        let named = format!("{variables}export T=$NAMED C=$CELL P=$HERE\n");
        let typed = if trial.names_target {
            named.clone()
        } else {
            format!("{variables}export T= C= P=\n")
        };

        if !row.prepare.is_empty() {
            run_for_each_folder(&self.machine, &counter, row.prepare);
            self.known_state = None;
        }
        let before = self
            .known_state
            .take()
            .unwrap_or_else(|| read_state(&self.machine));
        let result = self.run_line(&typed, row, trial);
        // Reading the state takes most of the time. The last trial of a row that only shows checks the earlier ones too.
        let is_deferred = row.effect == Effect::Shows && !trial.names_target;
        let after = if is_deferred {
            before.clone()
        } else {
            read_state(&self.machine)
        };
        let changed = list_changed(&before, &after);
        self.known_state = Some(after);

        let effect = match row.outside {
            Outside::Refuses if is_undecided => Effect::Refused,
            Outside::CoversAll if is_undecided => Effect::Harmless,
            _ => row.effect,
        };
        let expected = BTreeSet::from_iter(match effect {
            Effect::Changes => Some(folder.dir.to_owned()),
            Effect::ChangesCell => Some(format!("cell {}", folder.cell)),
            Effect::Shows | Effect::Harmless | Effect::Refused => None,
        });
        let has_succeeded = result.code == Some(0);
        let mut script = format!("{named}{}\n", row.verify);
        if effect == Effect::Shows {
            script += &format!("cellfs {} | diff - said\n", row.line);
        }
        let verified = has_succeeded.then(|| self.machine.try_run(&script));
        if has_succeeded && !row.tidy.is_empty() {
            self.machine.run(&format!("{named}{}", row.tidy));
            self.known_state = None;
        }

        if changed != expected || has_succeeded == (effect == Effect::Refused) {
            return Err(format!(
                "expected {effect:?} of {expected:?}, but {changed:?} changed: {result:?}"
            ));
        }
        match verified {
            Some(verified) if verified.code != Some(0) => {
                Err(format!("wrong result: {verified:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Runs the command with its standard output in `~/said`. The terminal answers every question with no.
    fn run_line(&self, variables: &str, row: &Row, trial: Trial) -> ScriptResult {
        let script = format!(
            "{variables}cd ~/{}\ncellfs >~/said {}",
            self.place.dir, row.line
        );
        if trial.has_terminal {
            self.machine.run_on_terminal(&script, "n\n")
        } else {
            self.machine.try_run(&script)
        }
    }
}

fn run_table_from(dir: &'static str, inside: Option<(Folder, &'static str)>) {
    let lab = TestCluster::with_timeout(Duration::from_secs(1100));
    let mut run = TableRun {
        machine: start_machine(&lab),
        place: Place { dir, inside },
        known_state: None,
        number: 0,
    };
    let mut failures = Vec::new();
    for (index, row) in list_rows().iter().enumerate() {
        for (names_target, has_terminal) in [(false, false), (false, true), (true, index % 2 == 0)]
        {
            let trial = Trial {
                names_target,
                has_terminal,
            };
            if let Err(why) = run.try_row(row, trial) {
                // A later script may panic because of this failure.
                eprintln!("cellfs {}, {trial:?}: {why}", row.line);
                failures.push(row.line);
            }
        }
    }
    assert!(failures.is_empty(), "from ~/{dir}: {failures:#?}");
}

#[test]
fn every_command_with_a_path_or_a_volume_has_a_row() {
    let rows = list_rows();
    let mut lacking = list_commands_with_target();
    assert!(lacking.iter().any(|command| command == "volume purge"));
    lacking.retain(|command| {
        let start = format!("{command} ");
        !rows.iter().any(|row| row.line.starts_with(&start))
    });
    assert!(
        lacking.is_empty(),
        "add rows to cells/targets/rows.rs for {lacking:?}"
    );
}

#[slow]
#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn from_the_top_of_a_second_folder() {
    run_table_from("photos", Some((PHOTOS, "")));
}

#[slow]
#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn from_a_subdirectory_in_a_second_cell() {
    run_table_from("maps/sub", Some((MAPS, "sub/")));
}

#[slow]
#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn from_a_bind_mount() {
    run_table_from("bound", Some((PHOTOS, "sub/")));
}

#[slow]
#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn from_outside_every_folder() {
    run_table_from("", None);
}

#[slow]
#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn from_the_place_of_a_stopped_node() {
    run_table_from("stopped", None);
}

#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn the_folder_decides_and_printed_commands_keep_their_target() {
    let lab = TestCluster::new();
    let machine = start_machine(&lab);
    assert_contains(&machine.run("cellfs volume url"), &["/cell.git"]);
    assert_contains(
        &machine.run("cd photos; cellfs volume quota 1G"),
        &["volume photos"],
    );
    machine.refuse("cellfs volume protect", "has cell and photos");
    machine.refuse(
        "cd stopped; cellfs restore notes --at previous",
        "in no mounted folder",
    );
    machine.refuse(
        "cd photos/sub; cellfs token create t --path notes",
        "/sub/notes",
    );
    assert_contains(
        &machine.run("cellfs sync"),
        &["Cell trip:\ndurable on 1 of 1 node: only a single replica"],
    );

    // Each hint ends with a command that shows the history of the same file.
    for (dir, path) in [
        ("maps/sub", "notes"),
        ("", "maps/sub/notes"),
        ("maps", "../photos/sub/notes"),
    ] {
        let line = format!("cd ~/{dir}; cellfs volume purge {path} --before 1h --dry-run");
        let refusal = machine.try_run(&line).text;
        let (_, hint) = refusal.split_once("Hint: ").expect(&refusal);
        assert_eq!(
            machine.run(&format!("cd ~/{dir}; {hint}")),
            machine.run(&format!("cd ~/{dir}; cellfs log {path}"))
        );
    }
    machine.refuse(
        "cellfs log nothing --state /var/lib/cellfs-cells/trip --volume maps",
        "cellfs --cell trip log --volume maps",
    );

    // Without the node, the directory still knows its volume.
    machine.run("umount bound; cellfs node stop; cd photos; cellfs volume export ~/out; test -e ~/out/photos-new");
    machine.refuse("cellfs volume export second", "has cell and photos");
}

#[needs::fuse]
#[test]
fn sync_outside_a_folder_waits_for_every_volume() {
    let lab = TestCluster::new();
    let desktop = lab.first("desktop");
    let laptop = lab.node("laptop").join(&desktop.invite(1)).start();
    desktop.cli(&["volume", "create", "both"]);
    desktop.cli(&["volume", "create", "away", "--nodes", "laptop"]);
    assert_eq!(desktop.cli(&["sync"]), "durable on 2 of 2 nodes");

    desktop.cli(&["volume", "create", "own", "--nodes", "desktop"]);
    assert_contains(
        &desktop.cli(&["sync"]),
        &["only a single replica of some content in volume own"],
    );

    laptop.stop();
    let failed = desktop.try_cli(&["sync", "--timeout", "1s", "--json"]);
    let report: Value = serde_json::from_slice(&failed.stdout).expect("one report");
    assert_eq!(
        (failed.status.code(), &report["reached"]),
        (Some(1), &json!(false))
    );
    let said = String::from_utf8_lossy(&failed.stderr);
    assert_contains(
        &said,
        &[
            "volume both: durable on 1 of 2",
            "volume cell: durable on 1 of 2",
        ],
    );
}
