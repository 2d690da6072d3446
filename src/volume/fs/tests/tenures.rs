//! Seeded calls of two processes against the manual's rule for the end of a link, wherever commits and kills fall.

use std::collections::HashMap;

use cellfs_base::access::LinkTarget;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::link_target::{find_target, has_target};
use cellfs_programs::saves::names::is_backup_name;
use cellfs_programs::saves::{SaveCandidate, SaveStart};
use testkit::SeededRng;

use super::*;
use crate::committing::demand::CommitDemand;

const NAMES: [&str; 5] = ["f", "f", "f~", "f.tmp", "g"];
/// No process has these ids.
const THREADS: [u32; 2] = [1 << 30, 1 << 31];

/// The numbers are those of steps.
#[derive(Clone, Copy)]
struct ModelFile {
    tenure: usize,
    /// `None` for a file from before the last kill.
    created: Option<usize>,
}

struct ModelRemoval {
    tenure: usize,
    step: usize,
    thread: u32,
    start: SaveStart,
}

#[derive(Default)]
struct TenureModel {
    files: HashMap<&'static str, ModelFile>,
    removals: HashMap<&'static str, ModelRemoval>,
    step: usize,
}

impl TenureModel {
    fn vacate(
        &mut self,
        name: &'static str,
        thread: u32,
        backup: Option<&'static str>,
    ) -> ModelFile {
        let file = self.files.remove(name).unwrap();
        let backup = backup.map(|to| EntryName::new(to).unwrap());
        if let Some(start) = SaveStart::of(&EntryName::new(name).unwrap(), backup.as_ref()) {
            let removal = ModelRemoval {
                tenure: file.tenure,
                step: self.step,
                thread,
                start,
            };
            self.removals.insert(name, removal);
        }
        file
    }

    fn create(&mut self, name: &'static str, thread: u32) {
        let is_save = |removal: &ModelRemoval| {
            removal.thread == thread && removal.start != SaveStart::PossibleBackup
        };
        let saved = self.removals.remove(name).filter(is_save);
        let tenure = saved.map_or(self.step, |removal| removal.tenure);
        self.files.insert(
            name,
            ModelFile {
                tenure,
                created: Some(self.step),
            },
        );
    }

    fn rename(&mut self, from: &'static str, to: &'static str, thread: u32) {
        let file = self.vacate(from, thread, Some(to));
        let from = EntryName::new(from).unwrap();
        let candidate = SaveCandidate::new(&from, file.created.map(|_| 0));
        let name = EntryName::new(to).unwrap();
        let is_save = |removal: &ModelRemoval| {
            let existed = file.created < Some(removal.step);
            removal.thread == thread
                || existed && candidate.saves_after(&name, removal.start, existed)
        };
        let after_removal = self
            .removals
            .remove(to)
            .filter(is_save)
            .map(|removal| removal.tenure);
        let replaced = self.files.get(to).filter(|_| candidate.saves_over(&name));
        let tenure = replaced.map(|old| old.tenure).or(after_removal);
        self.files.insert(
            to,
            ModelFile {
                tenure: tenure.unwrap_or(self.step),
                ..file
            },
        );
    }

    fn forget_after_kill(&mut self) {
        self.removals.clear();
        for file in self.files.values_mut() {
            file.created = None;
        }
    }
}

/// Checks the links so far against the view, and adds one for each file. Returns how many links hold.
fn review_links(
    volume: &Volume,
    model: &TenureModel,
    links: &mut Vec<(&'static str, usize, LinkTarget)>,
    log: &str,
) -> usize {
    let view = volume.view();
    let at = IntentContext {
        src: volume.source(&view),
        state: &view.state,
    };
    let path_of = |name: &str| VolumePath::new(name.as_bytes()).unwrap();
    let mut holding = 0;
    for (name, tenure, target) in links.iter() {
        let holds = has_target(at, &path_of(name), *target).unwrap();
        let expected = model
            .files
            .get(name)
            .is_some_and(|file| file.tenure == *tenure);
        // A save gives its backup another id, which ends a link that was made for the backup meanwhile.
        let may_end = is_backup_name(b"f", name.as_bytes());
        assert!(
            holds == expected || may_end && !holds,
            "the link to {name} from step {tenure}:\n{log}"
        );
        holding += usize::from(holds);
    }
    for (name, file) in &model.files {
        let target = find_target(at, &path_of(name), MergeRules::LATEST).unwrap();
        links.push((name, file.tenure, target.unwrap()));
    }
    holding
}

#[test]
fn a_link_holds_through_saves_and_through_nothing_else() {
    let first = random_ops::env_number("CELLFS_TEST_SEED", 0);
    let mut holding = 0;
    for seed in (first..).take(testkit::sized("CELLFS_TEST_TENURE_SEEDS", 20, 200)) {
        let mut rng = SeededRng::new(seed);
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("a");
        let mut volume = volume(&home, 1);
        put(&fs(&volume), "first", "");
        volume.flush_all().unwrap();
        volume.pause_commits();
        let mut model = TenureModel::default();
        let mut links = Vec::new();
        let mut log = format!("CELLFS_TEST_SEED={seed}\n");
        for step in 1..80 {
            model.step = step;
            let thread = THREADS[usize::from(rng.one_in(4))];
            let folder = fs(&volume).for_thread(thread);
            let name = rng.one_of(&NAMES);
            let other = rng.one_of(&NAMES);
            if !model.files.contains_key(name) {
                log += &format!("{step}: {thread} creates {name}\n");
                put(&folder, name, &format!("{step}{}", rng.one_of(&["", "\0"])));
                model.create(name, thread);
            } else if name == other || rng.one_in(4) {
                log += &format!("{step}: {thread} removes {name}\n");
                folder.unlink(ROOT_INO, name.as_bytes()).unwrap();
                model.vacate(name, thread, None);
            } else {
                log += &format!("{step}: {thread} renames {name} to {other}\n");
                let [from, to] =
                    [name, other].map(|name| RawFolderName::new(ROOT_INO, name.as_bytes()));
                folder.rename(from, to, RenameMode::Replace).unwrap();
                model.rename(name, other, thread);
            }

            if rng.one_in(3) {
                log += "a commit begins\n";
                let begun = volume
                    .work
                    .run(|worker| worker.begin_commit(CommitDemand::background()));
                begun.unwrap().unwrap();
            }
            if rng.one_in(40) {
                log += "a kill\n";
                volume = crash(&volume, &home, 1);
                volume.pause_commits();
                model.forget_after_kill();
            }
            if rng.one_in(4) {
                log += "a commit\n";
                volume.flush_all().unwrap();
                holding += review_links(&volume, &model, &mut links, &log);
            }
        }
        volume.stop().unwrap();
    }
    assert!(holding > 0);
}
