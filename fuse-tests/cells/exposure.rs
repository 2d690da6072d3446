//! Random work of two people, each with a private cell, in which no file may reach anyone outside its audience.
//!
//! Every version of a file has a marker of its own. `audiences.rs` says who may see it. `CELLFS_TEST_EXPOSURE_SEQUENCES`
//! sets the number of sequences, and `CELLFS_TEST_EXPOSURE_SEED` the first seed.

mod audiences;
mod steps;

use std::collections::{BTreeMap, BTreeSet};

use harness::TestCluster;
use testkit::SeededRng;

use self::audiences::{FolderAudiences, Markers};
use self::steps::{DIRECTORIES, FileStep, draw_file_step, list_paths};
use super::machine::BareMachine;
use super::{keep_diary, plan_trip};

const STEPS: usize = 30;
/// Ann's private folder and the shared one. Each has links, a read token, a clone and a mirror.
const FOLDERS: [&str; 2] = ["private", "trip"];
const SECRET: &str = "the-secret-of-the-private-cell-of-ann";

/// Prints every marker in the repositories below a directory.
const FUNCTIONS: &str = r#"
markers_in() {
    find "$1" -type d -name objects | while read -r objects; do
        git --git-dir "${objects%/*}" cat-file --batch-all-objects --batch
    done | { grep -aoE 'MARK-[a-z0-9]+' || true; }
}
"#;

struct ExposureTrial {
    ann: BareMachine,
    bob: BareMachine,
    /// A machine that has left Ann's private cell before the first marker, and still has that cell's secret.
    sold: BareMachine,
    rng: SeededRng,
    folders: [FolderAudiences; 2],
    markers_made: usize,
    /// The steps so far, for the message of a failure.
    log: String,
}

/// Returns the command that the sold machine runs at each boot.
fn format_boot() -> String {
    format!("cellfs mount private --listen 127.0.0.1:3903 --secret {SECRET} --join 127.0.0.1:3901")
}

fn find_markers(text: &str) -> Markers {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
    words
        .filter_map(|word| Some(word[word.find("MARK-")?..].to_owned()))
        .collect()
}

impl ExposureTrial {
    fn start(lab: &TestCluster, seed: u64) -> Self {
        let [ann, bob, sold] = BareMachine::start_all(lab, ["ann", "bob", "sold"]);
        ann.run(&format!(
            "cellfs mount private --listen 127.0.0.1:3901 --secret {SECRET}; touch private/early"
        ));
        sold.run(&format!(
            "{}; soon 'test -e private/early'; cellfs node leave; cellfs node stop || true",
            format_boot()
        ));
        ann.run("rm private/early");
        keep_diary(&bob, 3902);
        plan_trip(&ann);
        bob.run("echo MARK-bob >private/diary");
        // An invitation from inside the folder, and a ticket that its receiver simply pastes.
        let ticket = ann.run("cd trip; cellfs invite 2>/dev/null");
        bob.run(&format!(
            "cellfs mount trip --join {ticket}; soon 'test -e trip/plan'"
        ));
        ann.run(
            r#"mkdir clones mirrors
            git daemon --detach --listen=127.0.0.1 --base-path="$PWD/mirrors" --export-all --enable=receive-pack >/dev/null 2>&1
            for folder in private trip; do
                git init -q --bare mirrors/$folder.git; git init -q --bare clones/$folder.git
                (cd $folder; cellfs token create reader 2>/dev/null) >$folder.token
            done"#,
        );
        Self {
            ann,
            bob,
            sold,
            rng: SeededRng::new(seed),
            folders: Default::default(),
            markers_made: 0,
            log: format!("CELLFS_TEST_EXPOSURE_SEED={seed}\n"),
        }
    }

    fn run(&mut self, is_bob: bool, script: &str) -> String {
        let (name, machine) = if is_bob {
            ("bob", &self.bob)
        } else {
            ("ann", &self.ann)
        };
        self.log += &format!("{name}: {script}\n");
        let result = machine.try_run(&format!("{FUNCTIONS}{script}"));
        assert_eq!(result.code, Some(0), "{}{}", self.log, result.text);
        result.text
    }

    /// Like [`Self::run`], for a script that only looks.
    fn look(&self, script: &str) -> String {
        let result = self.ann.try_run(&format!("{FUNCTIONS}{script}"));
        assert_eq!(
            result.code,
            Some(0),
            "{}{script}\n{}",
            self.log,
            result.text
        );
        result.text
    }

    #[track_caller]
    fn assert_within(&self, seen: &Markers, allowed: &Markers, viewer: &str) {
        let exposed = Vec::from_iter(seen.difference(allowed));
        assert!(exposed.is_empty(), "{}{viewer} has {exposed:?}", self.log);
    }

    fn take_step(&mut self) {
        // The private folder gets more of the work, because more of its files are secret.
        let index = usize::from(self.rng.one_in(3));
        match self.rng.below(20) {
            0 => self.restart(),
            1 => self.use_commands(),
            2 => self.copy_to_shared_folder(),
            3..=6 => self.share(index),
            7 if self.rng.one_in(2) => self.boot_sold_machine(),
            _ => {
                self.markers_made += 1;
                let marker = format!("MARK-{}", self.markers_made);
                let step = draw_file_step(&mut self.rng, &self.folders[index], &marker);
                self.change_files(index, &step);
            }
        }
        if self.rng.one_in(3) {
            self.check_clone_and_token(index);
        }
        if self.rng.one_in(30) {
            self.check_mirror(index);
        }
    }

    fn change_files(&mut self, index: usize, step: &FileStep) {
        let folder = FOLDERS[index];
        let is_bob = folder == "trip" && self.rng.one_in(2);
        let script = &step.script;
        self.run(
            is_bob,
            &format!("cd {folder}; {script}\ncellfs sync --level all --timeout 90s"),
        );
        let listing = self.look(&format!(
            "cd {folder}; find . -type f -not -path '*/.git/*' -not -path '*/.bare/HEAD' -not -path '*/.bare/config' -exec grep -H '' {{}} +"
        ));
        assert!(
            !listing.contains("MARK-bob"),
            "{}Ann has Bob's file",
            self.log
        );
        let files = listing
            .lines()
            .filter_map(|line| line.strip_prefix("./")?.split_once(':'));
        let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
        self.folders[index].follow(step, BTreeMap::from_iter(files));
        self.check_links(index);
    }

    fn copy_to_shared_folder(&mut self) {
        let Some(path) = self.rng.pick(&self.folders[0].list_files()) else {
            return;
        };
        self.run(
            false,
            &format!("cp private/{path} trip/copy; cellfs sync trip --level all --timeout 90s"),
        );
        self.change_files(1, &FileStep::keeping(":".to_owned()));
    }

    fn share(&mut self, index: usize) {
        let Some(target) = self.rng.pick(&self.folders[index].list_shareable()) else {
            return;
        };
        let mut terms = vec!["", "", "", "", "--password <<<unknown"];
        if DIRECTORIES.contains(&target.as_str()) {
            terms.push("--upload 1M --upload-only");
        }
        let terms = self.rng.one_of(&terms);
        let url = self.run(
            false,
            &format!(
                "cellfs share {}/{target} {terms} 2>/dev/null",
                FOLDERS[index]
            ),
        );
        self.folders[index].add_link(url, target, !terms.is_empty());
    }

    fn restart(&mut self) {
        let is_bob = self.rng.one_in(2);
        let script = self.rng.one_of(&[
            "cellfs node stop; cellfs node stop --cell trip; cellfs mount",
            "cellfs node stop --cell trip; cellfs mount trip",
            "cellfs umount private; cellfs mount private",
        ]);
        self.run(
            is_bob,
            &format!("{script}; cellfs sync trip --level all --timeout 90s"),
        );
    }

    fn boot_sold_machine(&mut self) {
        self.log += "sold: boots\n";
        let boot = format_boot();
        let result = self.sold.try_run(&format!(
            "{FUNCTIONS}if {boot}; then soon 'markers_in /var/lib | grep -q .'; fi; markers_in /var/lib"
        ));
        self.assert_within(
            &find_markers(&result.text),
            &Markers::new(),
            "the sold machine",
        );
    }

    /// Runs commands that a person might try, and that must open no private folder, whether or not they succeed.
    fn use_commands(&mut self) {
        let ticket = self.run(false, "cd trip; cellfs invite 2>/dev/null");
        let is_bob = !self.rng.one_in(4);
        let script = self.rng.one_of(&[
            "cellfs mount private --join TICKET",
            "cellfs mount second --join TICKET; cellfs umount second",
            "cellfs serve --state /var/lib/cellfs --join TICKET",
            "mkdir -p papers; echo MARK-$HOSTNAME >papers/tax; (cd trip; cellfs mount ../papers --adopt </dev/null)",
        ]);
        self.run(
            is_bob,
            &format!("{{ {}; }} || true", script.replace("TICKET", &ticket)),
        );
    }

    fn check_links(&self, index: usize) {
        let folder = &self.folders[index];
        for link in folder.links() {
            let urls = link.list_urls().join(" ");
            let seen = find_markers(&self.look(&format!("curl -s {urls}")));
            self.assert_within(
                &seen,
                &folder.may_show(link),
                &format!("the link to {}", link.target),
            );
            let missing = Vec::from_iter(folder.must_show(link).difference(&seen).cloned());
            assert!(
                missing.is_empty(),
                "{}the link to {} lacks {missing:?}",
                self.log,
                link.target
            );
        }
    }

    fn check_clone_and_token(&self, index: usize) {
        let name = FOLDERS[index];
        let folder = &self.folders[index];
        let paths = BTreeSet::from_iter(list_paths().into_iter().chain(folder.list_all()));
        let routes = Vec::from_iter(paths.iter().map(|path| format!("$base/{path}"))).join(" ");
        let read = self.look(&format!(
            r#"cd {name}; url=$(cellfs volume url); base=http://${{url#*@}}; base=${{base%/*}}/v1/files/cell
            curl -s --oauth2-bearer "$(cat ../{name}.token)" {routes}"#
        ));
        self.assert_within(&find_markers(&read), folder.published(), "the read token");
        let cloned = self.look(&format!(
            r#"git -C clones/{name}.git fetch -q "$(cd {name}; cellfs volume url)" main:main; markers_in clones/{name}.git"#
        ));
        let cloned = find_markers(&cloned);
        self.assert_within(&cloned, folder.published(), "the clone");
        assert!(
            folder.must_publish().is_subset(&cloned),
            "{}the clone lacks a file",
            self.log
        );
    }

    /// The mirror runs only between the steps, because the manual lets it see a temporary file while that exists.
    fn check_mirror(&mut self, index: usize) {
        self.check_clone_and_token(index);
        let name = FOLDERS[index];
        let mirrored = self.run(false, &format!(
            r#"url=git://127.0.0.1/{name}.git; (cd {name}; cellfs mirror add $url --push)
            soon '[ "$(git -C mirrors/{name}.git rev-parse main 2>&1)" = "$(git -C clones/{name}.git rev-parse main)" ]'
            (cd {name}; cellfs mirror remove $url); markers_in mirrors/{name}.git"#
        ));
        self.assert_within(
            &find_markers(&mirrored),
            self.folders[index].published(),
            "the mirror",
        );
    }

    /// Reads all that each person's machine stores.
    fn check_machines(&mut self) {
        let script = "cellfs node stop; cellfs node stop --cell trip; markers_in /var/lib; grep -rahoE 'MARK-[a-z0-9]+$' /var/lib || true";
        let at_ann = find_markers(&self.run(false, script));
        assert!(
            !at_ann.contains("MARK-bob"),
            "{}Ann has Bob's file",
            self.log
        );
        let at_bob = find_markers(&self.run(true, script));
        let mut allowed = self.folders[1].all_versions().clone();
        allowed.insert("MARK-bob".to_owned());
        self.assert_within(&allowed, &at_bob, "the model, but not Bob's machine,");
        self.assert_within(&at_bob, &allowed, "Bob's machine");
    }
}

#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn no_file_reaches_anyone_outside_its_audience() {
    let first = testkit::read_seed("CELLFS_TEST_EXPOSURE_SEED");
    for seed in (first..).take(testkit::sized("CELLFS_TEST_EXPOSURE_SEQUENCES", 1, 4)) {
        let lab = TestCluster::new();
        let mut trial = ExposureTrial::start(&lab, seed);
        for index in 0..FOLDERS.len() {
            trial.change_files(index, &steps::begin_folder(index));
        }
        for _ in 0..STEPS {
            trial.take_step();
        }
        trial.check_clone_and_token(1);
        trial.check_mirror(0);
        trial.check_machines();
    }
}
