//! The real programs whose stores the tests use, each with a write, a read-only open and its own check.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};

use harness::shell::shell_command;

/// One program. Its scripts run in the directory around the store, and find a key and its value in `$KEY` and `$VALUE`.
pub(super) struct StoreProgram {
    /// The path that `cellfs conflicts` lists, below that directory.
    pub(super) store: &'static str,
    pub(super) create: &'static str,
    pub(super) write: &'static str,
    /// Prints the keys, one in each line.
    pub(super) read: &'static str,
    pub(super) check: &'static str,
}

pub(super) const LEVELDB: StoreProgram = StoreProgram {
    store: "db",
    create: r#"/usr/bin/python3 -c 'import plyvel; plyvel.DB("db", create_if_missing=True).close()'"#,
    write: r#"/usr/bin/python3 -c 'import os, plyvel
db = plyvel.DB("db")
db.put(os.environb[b"KEY"], os.environb[b"VALUE"], sync=True)
db.close()'"#,
    read: r#"/usr/bin/python3 -c 'import plyvel
db = plyvel.DB("db")
for key, _ in db: print(key.decode())
db.close()'"#,
    check: r#"/usr/bin/python3 -c 'import plyvel
db = plyvel.DB("db", paranoid_checks=True)
list(db.iterator(verify_checksums=True))
db.close()'"#,
};

pub(super) const ROCKSDB: StoreProgram = StoreProgram {
    store: "db",
    create: "ldb --db=db --create_if_missing put first none; ldb --db=db delete first",
    write: r#"ldb --db=db put "$KEY" "$VALUE""#,
    read: "ldb --db=db scan --no_value",
    check: "ldb --db=db checkconsistency; ldb --db=db dump --count_only",
};

pub(super) const LMDB: StoreProgram = StoreProgram {
    store: "db",
    create: "mkdir db; mdb_load -T db </dev/null",
    write: r#"printf '%s\n' "$KEY" "$VALUE" | mdb_load -T db"#,
    read: r"mdb_dump -p db | sed -n 's/^ \(key-[0-9]*\)$/\1/p'",
    check: r#"mkdir "$HOME/copy"; mdb_copy -c db "$HOME/copy"; mdb_stat -ff "$HOME/copy""#,
};

pub(super) const DUCKDB: StoreProgram = StoreProgram {
    store: "app.db",
    create: "duckdb app.db 'pragma disable_checkpoint_on_shutdown; create table t(key text primary key, value text)'",
    // Every second write stays in the log.
    write: r#"setting=enable
        [[ $KEY == *[02468] ]] || setting=disable
        duckdb app.db "pragma ${setting}_checkpoint_on_shutdown; insert into t values('$KEY', '$VALUE')""#,
    read: "duckdb -readonly -noheader -list app.db 'select key from t'",
    check: "duckdb app.db 'checkpoint; select sum(hash(value)) from t'",
};

pub(super) const MERCURIAL: StoreProgram = StoreProgram {
    store: ".hg",
    create: "hg init",
    write: r#"echo "$VALUE" >"$KEY"; hg commit --user Tester --addremove --message "$KEY" "$KEY""#,
    read: r"hg log --template '{desc}\n'",
    check: "hg verify",
};

pub(super) const SUBVERSION: StoreProgram = StoreProgram {
    store: "repo",
    create: "svnadmin create repo",
    write: r#"echo "$VALUE" >"$HOME/value"; svn import --message "$KEY" "$HOME/value" "file://$PWD/repo/$KEY""#,
    read: r#"svn list "file://$PWD/repo""#,
    check: "svnadmin verify repo",
};

pub(super) const BORG: StoreProgram = StoreProgram {
    store: "repo",
    create: "borg init --encryption none repo",
    write: r#"echo "$VALUE" | borg create "repo::$KEY" -"#,
    read: "borg list --short repo",
    check: "borg check --verify-data repo",
};

/// Returns the command for a script. `home` takes the caches that a program keeps outside its store.
pub(super) fn command(script: &str, dir: &Path, home: &Path) -> Command {
    let mut command = shell_command(script);
    command.current_dir(dir).env("HOME", home);
    command.env("BORG_UNKNOWN_UNENCRYPTED_REPO_ACCESS_IS_OK", "yes");
    command
}

/// Runs a script with a home of its own.
pub(super) fn try_script(script: &str, dir: &Path, variables: &[(&str, &str)]) -> Output {
    let home = tempfile::tempdir().expect("a directory");
    let mut command = command(script, dir, home.path());
    let output = command.envs(variables.iter().copied()).output();
    output.expect("bash runs")
}

#[track_caller]
pub(super) fn run_script(script: &str, dir: &Path, variables: &[(&str, &str)]) -> String {
    let output = try_script(script, dir, variables);
    assert!(output.status.success(), "in {dir:?}: {script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

impl StoreProgram {
    #[track_caller]
    pub(super) fn put(&self, dir: &Path, key: &str) {
        run_script(self.write, dir, &[("KEY", key), ("VALUE", "value")]);
    }

    /// Checks a copy of the store in `dir`, and returns its keys. The check may change the files that it reads.
    #[track_caller]
    pub(super) fn verify(&self, dir: &Path) -> BTreeSet<String> {
        let scratch = tempfile::tempdir().expect("a directory");
        let copy = scratch.path().join("copy");
        harness::run(Command::new("cp").arg("-r").arg(dir).arg(&copy));
        let keys = run_script(self.read, &copy, &[]);
        run_script(self.check, &copy, &[]);
        keys.split_whitespace().map(str::to_owned).collect()
    }
}
