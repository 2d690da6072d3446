//! Seeded git commands in a working tree, and a ledger of the work that they leave.
//!
//! The ledger asks only git and the files, so it shares no code with the program.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::SeededRng;
use crate::git_settings::{GitSettings, GitStep};
use crate::ignored_failures::check_script;

/// Shell functions for the scripts.
const FUNCTIONS: &str = r#"
set -e
change() {
    end=; if grep -qs crlf .gitattributes; then end='\r'; fi
    for f; do case $f in */*) mkdir -p "${f%/*}";; esac; printf "%s$end\n" "$WHO" >>"$f"; done
}
commit() { change "$@"; git add -- "$@"; git commit -qm "$WHO"; }
same() { [ "$(echo $1)" = "$2" ] || { echo "expected '$2', found '$(echo $1)'"; exit 1; }; }
status() { found=$(git status --porcelain); same "$(echo "$found" | tr ' ' _)" "$1"; }
branch() { found=$(git branch --show-current); same "$found" "$1"; }
subjects() { found=$(git log --format=%s "$1"); same "$found" "$2"; }
saved() {
    found=$(git for-each-ref --format='%(refname)' refs/cellfs refs/heads/cellfs)
    same "$(echo "$found" | sed 's/stash-.*/stash/')" "$1"
}
"#;

/// The steps that suit all settings.
const STEPS: [GitStep; 17] = [
    ("change $FILE", false),
    ("change $FILE; git add $FILE", false),
    ("commit $FILE", false),
    ("commit $FILE", false),
    ("commit d/$WHO", false),
    ("git commit -qam $WHO", false),
    ("git switch -q $BRANCH", true),
    ("git switch -q $BRANCH; commit $FILE", true),
    ("git switch -qc $BRANCH-$WHO; commit $FILE", false),
    ("git switch -q --detach; commit $FILE", false),
    ("change $FILE; git stash -q", false),
    ("git stash pop -q", true),
    ("git rebase -q $BRANCH", true),
    ("git gc -q", false),
    ("git gc -q --prune=now", false),
    ("git status", false),
    (
        "git config branch.$BRANCH.rebase true; git config notes.$WHO 1",
        false,
    ),
];
/// Prints the state of a working tree, for the message of a failure.
const DESCRIBE: &str = "git --no-optional-locks status -sb; git diff; git diff --cached
    git log --all --graph --format='%h%d %s'";
const REBASE_ENDINGS: [&str; 2] = ["git rebase --abort", "git add -A; git rebase --continue"];

/// Runs a script in `dir`. `who` is the text of its edits and the subject of its commits.
pub fn try_script(dir: &Path, who: &str, script: &str) -> Output {
    check_script(script);
    let mut command = Command::new("sh");
    for role in ["AUTHOR", "COMMITTER"] {
        command.env(format!("GIT_{role}_NAME"), "A U Thor");
        command.env(format!("GIT_{role}_EMAIL"), "author@example.invalid");
    }
    command
        .args(["-c", &format!("{FUNCTIONS}{script}")])
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_CONFIG_SYSTEM", "/dev/null")
        .env("GIT_EDITOR", "true")
        .env("WHO", who)
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .expect("sh starts")
}

/// Like [`try_script`], and returns the output of a script that must succeed.
pub fn run_script(dir: &Path, who: &str, script: &str) -> String {
    let output = try_script(dir, who, script);
    assert!(output.status.success(), "{dir:?}: {script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// What a repository holds at one moment.
#[derive(Clone, Debug, Default)]
pub struct RepositoryWork {
    /// People's commits that a ref, `HEAD` or the stash reaches, and the edits in them or in a file.
    kept: BTreeSet<String>,
    /// The paths that `git status` lists.
    uncommitted: BTreeSet<String>,
}

impl RepositoryWork {
    /// Reads a working tree without changing it.
    pub fn read(dir: &Path) -> Self {
        let script = "stashes=$(git stash list --format=%H)
            git log --all $stashes -m -p --format='commit %H %an'
            grep -rhs --exclude-dir='*.git' ^edit- . | sed s/^/+/
            git config --list | sed -n 's/^notes./+/p'
            changes=$(git --no-optional-locks status --porcelain --no-renames -uall)
            printf %s \"$changes\" | sed 's/^.../status /'";
        let mut work = Self::default();
        for line in run_script(dir, "", script).lines() {
            if let Some(path) = line.strip_prefix("status ") {
                work.uncommitted.insert(path.to_owned());
            } else if line.ends_with(" A U Thor") || line.starts_with("+edit-") {
                work.kept.insert(line.to_owned());
            }
        }
        work
    }
}

/// The steps that were taken in the copies of one repository.
#[derive(Debug)]
pub struct GitLedger {
    /// Draws the steps.
    pub rng: SeededRng,
    /// What has happened, for the message of a failure.
    pub notes: Vec<String>,
    /// The number of steps that git has accepted.
    pub accepted: usize,
    settings: GitSettings,
    /// The commits and edits that their authors have given up.
    dropped: BTreeSet<String>,
}

impl GitLedger {
    /// Starts an empty ledger, and draws git's settings.
    pub fn new(seed: u64) -> Self {
        let mut rng = SeededRng::new(seed);
        let settings = GitSettings::draw(&mut rng);
        Self {
            rng,
            notes: vec![format!("seed {seed}: {}", settings.describe())],
            settings,
            accepted: 0,
            dropped: BTreeSet::new(),
        }
    }

    /// Makes the repository in which [`Self::take_step`] works.
    pub fn make_repository(&self, dir: &Path) {
        run_script(dir, "start", &self.settings.first_commit());
    }

    /// Takes a random step in a working tree that holds `before`. Returns what it holds afterwards.
    pub fn take_step(&mut self, dir: &Path, before: &RepositoryWork) -> RepositoryWork {
        let (step, may_drop) = if dir.join(".git/rebase-merge").exists() {
            (self.rng.one_of(&REBASE_ENDINGS), true)
        } else {
            let steps = Vec::from_iter(STEPS.into_iter().chain(self.settings.steps()));
            self.rng.one_of(&steps)
        };
        let step = step
            .replace("$FILE", self.rng.one_of(&["a", "b", "c"]))
            .replace("$BRANCH", self.rng.one_of(&["main", "one", "two"]));
        let who = format!("edit-{}", self.notes.len());
        let output = try_script(dir, &who, &step);
        let said = String::from_utf8_lossy(&output.stderr);
        let last_said = said.lines().next_back().unwrap_or_default();
        self.notes
            .push(format!("  {who}: {step}: {} {last_said}", output.status));
        self.accepted += usize::from(output.status.success());

        // git refuses many steps by right, but never for these reasons.
        let faults = ["lock", "corrupt", "bad object", "unable to", "Input/output"];
        self.require(!faults.iter().any(|fault| said.contains(fault)), &said);

        // The author has given the old commits up, even if a stash still reaches them on this node.
        if step.contains("rebase") && output.status.success() {
            let replaced = try_script(dir, "", "git log --format='commit %H %an' HEAD..ORIG_HEAD");
            let replaced = String::from_utf8_lossy(&replaced.stdout);
            self.dropped.extend(replaced.lines().map(str::to_owned));
        }

        let after = RepositoryWork::read(dir);
        for gone in before.kept.difference(&after.kept) {
            self.require(may_drop, &format!("{gone} is lost"));
            self.dropped.insert(gone.clone());
        }
        after
    }

    /// Checks a working tree in which the states `inputs` have met, and returns what it holds.
    /// `conflicts` has the paths of the conflicts between files, and of their copies.
    pub fn check_merge(
        &self,
        dir: &Path,
        inputs: &[&RepositoryWork],
        conflicts: &[String],
    ) -> RepositoryWork {
        let script = "git config --list --name-only | sort | uniq -d
            if [ -e other.git ]; then git -C other.git fsck --no-dangling; fi
            git fsck --no-dangling";
        let fsck = try_script(dir, "", script);
        let said = String::from_utf8_lossy(&fsck.stdout);
        // A tree that a commit needs would also be named in a line about a broken link.
        let is_harmless =
            |line: &str| self.settings.caches_unwritten_trees() && line.starts_with("missing tree");
        let is_clean = if said.is_empty() {
            fsck.status.success()
        } else {
            said.lines().all(is_harmless)
        };
        self.require(is_clean && fsck.stderr.is_empty(), &format!("{fsck:?}"));
        for path in conflicts {
            self.require(!path.contains(".git/"), &format!("{path} has a conflict"));
        }

        let now = RepositoryWork::read(dir);
        for item in inputs.iter().flat_map(|input| &input.kept) {
            let is_accounted = now.kept.contains(item) || self.dropped.contains(item);
            self.require(is_accounted, &format!("{item} is lost"));
        }
        for path in &now.uncommitted {
            let was_left = inputs.iter().any(|input| input.uncommitted.contains(path));
            let is_unproven = self.settings.is_filtered_by_program(path);
            if !was_left && !is_unproven && !conflicts.contains(path) {
                let state = run_script(dir, "", DESCRIBE);
                self.require(false, &format!("nobody left {path} uncommitted:\n{state}"));
            }
        }
        now
    }

    /// Fails with the notes unless a condition holds.
    pub fn require(&self, condition: bool, otherwise: &str) {
        assert!(condition, "{otherwise}, after:\n{}", self.notes.join("\n"));
    }
}
