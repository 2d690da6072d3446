//! Programs that keep a store open, as a server does, and write one key after another.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

use super::programs::{self, StoreProgram};

/// How a store stays open. A script reads keys, and answers each with a line that begins with `Success`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServerKind {
    /// The script has the store to itself.
    Exclusive(&'static str),
    /// Other programs of the machine can write beside the script.
    Shared(&'static str),
    /// The program ends after each write, so a shell keeps the store's files open around it.
    Shell,
}

pub(super) const LEVELDB: ServerKind = ServerKind::Exclusive(
    r#"exec /usr/bin/python3 -u -c 'import plyvel, sys
db = plyvel.DB("db")
for line in sys.stdin:
    db.put(line.strip().encode(), b"value", sync=True)
    print("Success")
db.close()'"#,
);

pub(super) const ROCKSDB: ServerKind =
    ServerKind::Exclusive("exec stdbuf -oL ldb --db=db query < <(sed -u 's/.*/put & value/')");

pub(super) const LMDB: ServerKind = ServerKind::Shared(
    r#"exec /usr/bin/python3 -u -c 'import lmdb, sys
db = lmdb.open("db")
for line in sys.stdin:
    with db.begin(write=True) as change:
        change.put(line.strip().encode(), b"value")
    print("Success")
db.close()'"#,
);

pub(super) const DUCKDB: ServerKind = ServerKind::Exclusive(
    r#"exec duckdb -bail app.db < <(sed -u "s/.*/insert into t values('&', 'value');\n.shell echo Success/")"#,
);

/// A running server. It ends when its input does.
pub(super) struct StoreServer {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl StoreServer {
    /// Starts a server in the directory around the store.
    pub(super) fn start(kind: ServerKind, program: &StoreProgram, dir: &Path, home: &Path) -> Self {
        let script = match kind {
            ServerKind::Exclusive(script) | ServerKind::Shared(script) => script.to_owned(),
            ServerKind::Shell => format!(
                "for file in $(find {} -type f); do exec {{descriptor}}<\"$file\"; done
                 while read -r KEY; do
                     ({}) </dev/null >/dev/null
                     echo Success
                 done",
                program.store, program.write
            ),
        };
        let mut command = programs::command(&script, dir, home);
        command.env("VALUE", "value");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("bash runs");
        let answers = BufReader::new(child.stdout.take().expect("a pipe"));
        Self { child, answers }
    }

    /// Returns whether the server has written the key.
    pub(super) fn put(&mut self, key: &str) -> bool {
        let mut input = self.child.stdin.as_ref().expect("a pipe");
        let mut answer = String::new();
        writeln!(input, "{key}").is_ok()
            && self.answers.read_line(&mut answer).is_ok()
            && answer.starts_with("Success")
    }

    /// Lets the server close the store, and returns whether it has ended without an error.
    pub(super) fn stop(mut self) -> bool {
        drop(self.child.stdin.take());
        self.child.wait().expect("a child").success()
    }
}
