//! Reads what a change has done, in a form that does not depend on the way or on the moment.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use harness::observers::BackgroundProcess;
use harness::{RunningNode, SOON, wait_until};
use serde_json::Value;

use super::cases::old_time;

/// Holds the first path of a file or directory.
pub(super) const ORIGIN_XATTR: &str = "user.origin";
/// How far the kernel's time for files can lag behind the clock.
const CLOCK_TICK: Duration = Duration::from_millis(20);

/// Where a modification time lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeClass {
    Old,
    /// After the previous change, and before the next.
    OfTheChange,
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct EntryFacts {
    /// `None` for a directory.
    content: Option<String>,
    mode: u32,
    origin: Option<String>,
}

/// The effects of one change, by the paths in the directory of its case.
#[derive(Clone, Debug, Default)]
pub(super) struct CaseEffects {
    entries: BTreeMap<String, EntryFacts>,
    pub(super) times: BTreeMap<String, TimeClass>,
    /// The growth of the bytes that count for the quota.
    pub(super) growth: i64,
    pub(super) events: BTreeMap<String, String>,
    merged_entries: BTreeMap<String, EntryFacts>,
    /// Whether an entry still has its old time after the merge.
    pub(super) merged_times: BTreeMap<String, bool>,
}

/// Lists a directory, as `.`, and everything below it.
pub(super) fn list_paths(top: &Path) -> Vec<String> {
    let mut paths = Vec::new();
    let mut pending = vec![".".to_owned()];
    while let Some(path) = pending.pop() {
        if top.join(&path).is_dir() {
            for entry in fs::read_dir(top.join(&path)).unwrap() {
                let name = entry.unwrap().file_name();
                pending.push(format!("{path}/{}", name.display()));
            }
        }
        paths.push(path);
    }
    paths
}

fn read_each<T>(top: &Path, read: impl Fn(&Path) -> T) -> BTreeMap<String, T> {
    let paths = list_paths(top).into_iter();
    let with_value = |path: String| (path.clone(), read(&top.join(path)));
    paths.map(with_value).collect()
}

fn read_facts(path: &Path) -> EntryFacts {
    let mut buffer = [0; 256];
    let length = rustix::fs::getxattr(path, ORIGIN_XATTR, buffer.as_mut_slice()).ok();
    EntryFacts {
        content: path.is_file().then(|| fs::read_to_string(path).unwrap()),
        mode: path.metadata().unwrap().mode(),
        origin: length.map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned()),
    }
}

fn read_time(path: &Path) -> SystemTime {
    path.metadata().unwrap().modified().unwrap()
}

/// Writes the file `mark`, and returns the node's events up to that write.
pub(super) fn await_events(
    node: &RunningNode,
    watch: &BackgroundProcess,
    mark: &str,
) -> Vec<Value> {
    node.write(mark, mark);
    watch.wait_for_output(&format!(r#""path":"{mark}""#));
    watch.events()
}

fn compare<T: Debug + PartialEq>(
    what: &str,
    [found, expected]: [&BTreeMap<String, T>; 2],
) -> Vec<String> {
    let missing = expected.keys().filter(|path| !found.contains_key(*path));
    let paths = found.keys().chain(missing);
    let differing = paths.filter(|path| found.get(*path) != expected.get(*path));
    let describe = |path: &String| {
        let [found, expected] = [found, expected].map(|all| all.get(path));
        format!("{what} of {path} is {found:?} instead of {expected:?}")
    };
    differing.map(describe).collect()
}

impl CaseEffects {
    /// Reads the directory of a case whose change began at `began`, and has just ended.
    pub(super) fn read(dir: &Path, began: SystemTime) -> Self {
        let period = began - CLOCK_TICK..=SystemTime::now();
        let classify = |path: &Path| match read_time(path) {
            time if time == old_time() => TimeClass::Old,
            time if period.contains(&time) => TimeClass::OfTheChange,
            _ => TimeClass::Other,
        };
        Self {
            entries: read_each(dir, read_facts),
            times: read_each(dir, classify),
            ..Self::default()
        }
    }

    /// Takes the first change of each path in `dir`. One change can take several versions.
    pub(super) fn read_events(&mut self, events: &[Value], dir: &str) {
        let lists = events.iter().filter_map(|event| event["paths"].as_array());
        for changed in lists.flatten() {
            let path = changed["path"].as_str().unwrap();
            if let Some(path) = path.strip_prefix(&format!("{dir}/")) {
                let change = changed["change"].as_str().unwrap();
                let first = self.events.entry(path.to_owned());
                first.or_insert_with(|| change.to_owned());
            }
        }
    }

    /// Reads the directory of the case on both nodes, which must agree to the nanosecond.
    pub(super) fn read_merge(&mut self, dirs: [PathBuf; 2]) {
        let read = |dir: &PathBuf| (read_each(dir, read_facts), read_each(dir, read_time));
        let describe = || format!("the nodes differ: {:#?}", dirs.each_ref().map(read));
        wait_until(SOON, || read(&dirs[0]) == read(&dirs[1]), describe);
        self.merged_entries = read_each(&dirs[0], read_facts);
        self.merged_times = read_each(&dirs[0], |path| read_time(path) == old_time());
    }

    pub(super) fn differences_from(&self, other: &Self) -> Vec<String> {
        let mut all = compare("the entry", [&self.entries, &other.entries]);
        all.extend(compare("the time", [&self.times, &other.times]));
        all.extend(compare("the event", [&self.events, &other.events]));
        let merged = [&self.merged_entries, &other.merged_entries];
        all.extend(compare("the merged entry", merged));
        let times = [&self.merged_times, &other.merged_times];
        all.extend(compare("the oldness after the merge", times));
        if self.growth != other.growth {
            let growth = [self.growth, other.growth];
            all.push(format!("the use of the quota grows by {growth:?}"));
        }
        all
    }
}
