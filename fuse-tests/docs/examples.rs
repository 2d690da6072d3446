//! Runs the shell blocks of `README.md`, of the guide, and of other pages.
//!
//! The environment gives every machine of a page a temporary state directory and a loopback port.
//! Only the folder `/mnt/cell`, the placeholders `TICKET` and `CODE`, ids and addresses are replaced
//! in the commands, and [`READER_STEPS`] are added. A block is skipped only if a line of
//! [`SKIP_MARKERS`] precedes the block.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use harness::shell::shell_words;
use harness::{free_port, program, wait_until};
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal};
use serde_json::Value;
use tempfile::TempDir;

use super::{read_page, read_section};

const SKIP_MARKERS: [&str; 2] = [
    "<!-- not run: changes the system -->",
    "<!-- not run: needs a second machine -->",
];
/// The examples of this section of the page on backups start a cell of their own.
const DATED_BACKUPS: &str = "Dated backups";
/// Ends a hang. A script normally takes a few seconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(240);
/// The pages use this address for the node of the reader's machine.
const DEFAULT_ADDRESS: &str = "127.0.0.1:3838";

/// A line of shell that stands in for a reader, who pauses between commands or presses Ctrl-C.
struct ReaderStep {
    page: &'static str,
    /// The start of the command that follows the step.
    before: &'static str,
    line: &'static str,
}

const READER_STEPS: &[ReaderStep] = &[
    ReaderStep {
        page: "operators/mirrors.md",
        before: "cat ~/server/a.txt",
        line: "until grep -qs folder ~/server/a.txt; do sleep 1; done",
    },
    ReaderStep {
        page: "operators/mirrors.md",
        before: "cat ~/demo/b.txt",
        line: "until grep -qs server ~/demo/b.txt; do sleep 1; done",
    },
    ReaderStep {
        page: "operators/retention.md",
        before: "cellfs volume retention --keep-within 1s --keep-daily 0 --keep-monthly 0 --dry-run",
        line: "sleep 2",
    },
    ReaderStep {
        page: "operators/retention.md",
        before: "cellfs volume retention --history --dry-run",
        line: "sleep 2",
    },
    ReaderStep {
        page: "programs/checkout.md",
        before: "cat files/site/index.html",
        line: "until test -e files/site/index.html; do sleep 0.1; done",
    },
    ReaderStep {
        page: "programs/events.md",
        before: "curl -sN",
        line: r#"curl() { command curl --max-time 2 "$@" || true; }"#,
    },
    ReaderStep {
        page: "programs/gossip.md",
        before: "cellfs gossip kv get",
        line: "until cellfs gossip kv get one load --state s2 >&2; do sleep 0.1; done",
    },
    // The file also has the shell's trace, and the brackets keep the pattern from matching itself.
    ReaderStep {
        page: "programs/gossip.md",
        before: "echo 'version 7'",
        line: "until grep -q '[w]aiting for messages' ~/stderr; do sleep 0.1; done",
    },
    ReaderStep {
        page: "programs/gossip.md",
        before: "cellfs node stop --state s1",
        line: "wait",
    },
];

pub(crate) fn runnable_blocks(page: &str) -> Vec<&str> {
    let mut blocks = Vec::new();
    let mut rest = page;
    while let Some((before, after)) = rest.split_once("\n```sh\n") {
        let (block, tail) = after.split_once("```").expect("a closing fence");
        if !SKIP_MARKERS.iter().any(|marker| before.ends_with(marker)) {
            blocks.push(block);
        }
        rest = tail;
    }
    assert!(!blocks.is_empty(), "the page has no block to run");
    blocks
}

/// Returns the blocks of a page as one script, with the page's [`READER_STEPS`].
fn read_script(page: &str) -> String {
    let mut script = runnable_blocks(&read_page(page)).concat();
    for step in READER_STEPS.iter().filter(|step| step.page == page) {
        let Some(position) = script.find(step.before) else {
            panic!("{page} has no command {:?}", step.before);
        };
        script.insert_str(position, &format!("{}\n", step.line));
    }
    script
}

/// Returns the content of the first block in a language other than the shell's.
fn find_block<'a>(page: &'a str, language: &str) -> &'a str {
    let fence = format!("```{language}\n");
    let (_, rest) = page.split_once(fence.as_str()).expect("an opening fence");
    let (block, _) = rest.split_once("```").expect("a closing fence");
    block
}

/// A stand-in for a machine. Dropping the value unmounts the folders and kills the nodes.
struct ExampleMachine {
    name: &'static str,
    home: TempDir,
    port: u16,
}

impl ExampleMachine {
    fn new(name: &'static str) -> Self {
        // The mount table lists resolved paths.
        let parent = std::env::temp_dir().canonicalize().expect("TMPDIR exists");
        let home = TempDir::with_prefix_in("docs-", parent).expect("a temporary directory");
        let machine = Self {
            name,
            home,
            port: free_port(),
        };
        fs::create_dir(machine.path("bin")).expect("a directory for the program");
        let program = program().canonicalize().expect("the program exists");
        std::os::unix::fs::symlink(program, machine.path("bin/cellfs")).expect("a link");
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Runs a script, asserts that every command succeeds, and returns the standard output.
    fn run(&self, script: &str) -> String {
        let script = script.replace("/mnt/cell", &self.path("cell").to_string_lossy());
        let script = script.replace(DEFAULT_ADDRESS, &self.address());
        let search_path = std::env::var("PATH").expect("PATH is set");
        // Unlike a pipe, a file does not make the test wait for a process stuck in a mount.
        let capture = |name| File::create(self.path(name)).expect("an output file");
        let status = Command::new("timeout")
            .args(["--kill-after=10", &HANG_TIMEOUT.as_secs().to_string()])
            .args(shell_words(&format!("set -x; {script}")))
            .current_dir(self.home.path())
            .env_clear()
            .env(
                "PATH",
                format!("{}:{search_path}", self.path("bin").display()),
            )
            .env("HOME", self.home.path())
            .env("TMPDIR", self.home.path())
            .env("GIT_CONFIG_NOSYSTEM", "1")
            .env("CELLFS_STATE", self.path("state"))
            .env("CELLFS_LISTEN", self.address())
            .env("CELLFS_NAME", self.name)
            .stdin(Stdio::null())
            .stdout(capture("stdout"))
            .stderr(capture("stderr"))
            .status()
            .expect("bash starts");
        let [stdout, trace] = ["stdout", "stderr"]
            .map(|name| fs::read_to_string(self.path(name)).expect("text output"));
        assert!(
            status.success(),
            "{}: {status}\n{stdout}\n{trace}",
            self.name
        );
        stdout
    }

    /// Returns the view of a connected node without pending changes.
    fn settled_view(&self) -> Option<Value> {
        // A node that is shutting down gives no answer.
        let status: Value = serde_json::from_str(&self.run("cellfs status --json || true")).ok()?;
        let volume = &status["volumes"][0];
        let connected = status["peers"][0]["state"] == "connected";
        (connected && volume["dirty"] == 0 && volume["behind"] == 0).then(|| volume["view"].clone())
    }

    fn is_running(&self) -> bool {
        node_process(&self.path("state")).is_some()
    }
}

impl Drop for ExampleMachine {
    fn drop(&mut self) {
        // Unmount first, so that the search for nodes cannot block in a folder.
        let mounts = fs::read("/proc/self/mounts").unwrap_or_default();
        let mounts = String::from_utf8_lossy(&mounts);
        for dir in mounts.lines().filter_map(|line| line.split(' ').nth(1)) {
            if Path::new(dir).starts_with(self.home.path()) {
                let _ = rustix::mount::unmount(dir, UnmountFlags::DETACH);
            }
        }
        kill_nodes_below(self.home.path());
    }
}

/// Returns the process that holds the lock of a state directory.
fn node_process(state: &Path) -> Option<Pid> {
    let lock = File::open(state.join("lock")).ok()?;
    if !matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
        return None;
    }
    Pid::from_raw(std::io::read_to_string(lock).ok()?.trim().parse().ok()?)
}

fn kill_nodes_below(dir: &Path) {
    if let Some(pid) = node_process(dir) {
        let _ = rustix::process::kill_process(pid, Signal::KILL);
        let log = fs::read_to_string(dir.join("log")).unwrap_or_default();
        eprintln!("---- {}\n{log}", dir.display());
    }
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            kill_nodes_below(&entry.path());
        }
    }
}

/// The two machines of the README and the guide.
struct ExampleCell {
    desktop: ExampleMachine,
    laptop: ExampleMachine,
}

impl ExampleCell {
    /// Returns two machines on which no node runs yet.
    fn new() -> Self {
        let [desktop, laptop] = ["desktop", "laptop"].map(ExampleMachine::new);
        laptop.run("git config --global user.name Me");
        laptop.run("git config --global user.email me@example.org");
        Self { desktop, laptop }
    }

    /// Returns two machines that share a folder, as every page after the first assumes.
    fn joined() -> Self {
        let cell = Self::new();
        cell.run_blocks(&[
            "# On desktop\ncellfs mount /mnt/cell && cellfs invite",
            "# On laptop\ncellfs mount /mnt/cell --join TICKET",
        ]);
        cell
    }

    /// Runs each block on the machines that its first line names, and returns all output.
    fn run_blocks(&self, blocks: &[&str]) -> String {
        let mut output = String::new();
        let mut is_paused = false;
        for block in blocks {
            let machines = match block.lines().next() {
                Some("# On desktop") => vec![&self.desktop],
                Some("# On laptop") => vec![&self.laptop],
                Some("# On both machines") => vec![&self.desktop, &self.laptop],
                _ => panic!("the block does not name its machine:\n{block}"),
            };
            if block.contains("cellfs node pause") {
                is_paused = true;
            } else if block.contains("cellfs node resume") {
                is_paused = false;
            }

            let ticket = output.lines().rfind(|line| line.starts_with("cellfs1"));
            let script = block.replace("TICKET", ticket.unwrap_or_default());
            for machine in machines {
                output += &machine.run(&script);
                if !is_paused {
                    self.wait_for_replication();
                }
            }
        }
        output
    }

    /// Stands in for the time that a reader needs between two blocks.
    fn wait_for_replication(&self) {
        let in_sync = || {
            let view = self.desktop.settled_view();
            view.is_some() && view == self.laptop.settled_view()
        };
        wait_until(
            HANG_TIMEOUT,
            || !self.desktop.is_running() || !self.laptop.is_running() || in_sync(),
            || self.desktop.run("cellfs status") + &self.laptop.run("cellfs status"),
        );
    }
}

/// Runs a page of the guide on a cell of two machines, and returns the output.
fn run_guide_page(name: &str) -> String {
    ExampleCell::joined().run_blocks(&runnable_blocks(&read_page(name)))
}

/// Returns the blocks of the first page of the guide that adopt a directory, and all other blocks.
fn split_off_adoption(page: &str) -> (Vec<&str>, Vec<&str>) {
    let blocks = runnable_blocks(page).into_iter();
    blocks.partition(|block| block.contains("--adopt"))
}

fn assert_contains_all(output: &str, expected: &[&str]) {
    for text in expected {
        assert!(output.contains(text), "{text:?} is not in:\n{output}");
    }
}

#[needs::fuse]
#[test]
fn readme_examples_run() {
    let readme = read_page("../README.md");
    let [start, join, admit, push] = runnable_blocks(&readme)[..] else {
        panic!("the README has other steps than start, join, admit and push");
    };
    let cell = ExampleCell::new();
    fs::write(cell.desktop.path("README.md"), &readme).expect("a file to copy");
    cell.run_blocks(&[start]);

    // Without a terminal, the first attempt only shows the code, and `--yes` replaces the answer.
    let address = format!("--join 127.0.0.1:{}", cell.desktop.port);
    let join = join.trim_end().replace("--join desktop", &address);
    let refusal = cell.laptop.run(&format!("{join} 2>&1 || true"));
    let code = refusal
        .split_once("--yes ")
        .and_then(|(_, rest)| rest.split_whitespace().next())
        .unwrap_or_else(|| panic!("no pairing code in:\n{refusal}"));
    let status = cell.desktop.run(&admit.replace("CODE", code));
    assert_contains_all(&status, &["laptop wants to join", code]);

    let output = cell.run_blocks(&[
        &format!("{join} --yes {code}"),
        push,
        "# On desktop\ncat /mnt/cell/hello.txt",
    ]);
    assert_contains_all(&output, &["README.md\n", "pushed by git\n"]);
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn getting_started_examples_run() {
    let page = read_page("guide/getting-started.md");
    let (_, blocks) = split_off_adoption(&page);
    let cell = ExampleCell::new();
    let output = cell.run_blocks(&blocks);
    assert_contains_all(
        &output,
        &["hello from desktop\n", "hello from laptop\n", "forgotten"],
    );
    // The page shows these parts of the status.
    assert_contains_all(&output, &["STATE", "COMMITS", "PATH", "VOLUME"]);
    wait_until(
        HANG_TIMEOUT,
        || !cell.desktop.is_running() && !cell.laptop.is_running(),
        || "the guide leaves a node running".to_owned(),
    );
}

#[needs::fuse]
#[test]
fn adoption_examples_run() {
    let page = read_page("guide/getting-started.md");
    let (blocks, _) = split_off_adoption(&page);
    let cell = ExampleCell::new();
    for machine in [&cell.desktop, &cell.laptop] {
        machine.run("mkdir Documents && echo same | tee Documents/{both,$CELLFS_NAME}");
    }
    cell.run_blocks(&blocks);
    assert_eq!(cell.desktop.run("ls Documents"), "both\ndesktop\nlaptop\n");
}

#[needs::fuse]
#[test]
fn history_examples_run() {
    let latest = r#"cellfs undo "$(cellfs log --entries -n 1 | awk 'NR == 2 { print $1 }')""#;
    let page = read_page("guide/history.md").replace("cellfs undo 5be0c2d417", latest);
    assert_contains_all(
        &ExampleCell::joined().run_blocks(&runnable_blocks(&page)),
        &[
            "with 3 changes",
            "\na pinch of salt\n",
            "+oops\n",
            "\nMonday: dentist\n",
            "To bring back plan.txt",
        ],
    );
}

#[needs::fuse]
#[test]
fn conflict_examples_run() {
    assert_contains_all(
        &run_guide_page("guide/conflicts.md"),
        &["plan.conflict-", "\nTuesday: cinema\n"],
    );
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn large_file_examples_run() {
    assert_contains_all(
        &run_guide_page("guide/large-files.md"),
        &["not required, because a pin or drop rule covers films"],
    );
}

#[needs::fuse]
#[test]
fn space_examples_run() {
    let script = read_script("operators/space.md");
    let output = ExampleMachine::new("desktop").run(&script);
    assert_contains_all(&output, &["2.9 MiB in 1 file", "2.9 MiB  scans/"]);
}

#[needs::fuse]
#[test]
fn local_path_examples_run() {
    assert_eq!(
        run_guide_page("guide/local-paths.md"),
        "app/.env\napp/node_modules\nmain.js\n"
    );
}

#[needs::fuse]
#[test]
fn git_examples_run() {
    assert_contains_all(
        &run_guide_page("guide/git.md"),
        &["Monday: dentist\nTuesday: cinema\n", "\nmilk\n"],
    );
}

#[needs::fuse]
#[test]
fn sharing_examples_run() {
    assert_contains_all(
        &run_guide_page("guide/sharing.md"),
        &["Our offer is 100.\n", "trip (2).zip\n", "revoked buyer"],
    );
}

#[needs::fuse]
#[test]
fn observing_examples_run() {
    for (page, expected) in [
        (
            "programs/events.md",
            &["created    notes.txt", "handled version", "data: {"][..],
        ),
        (
            "programs/gossip.md",
            &[
                "one   load  0.4",
                "confirmed: two",
                "one  deploy  version 7",
                "100.000 %",
            ],
        ),
        (
            "operators/monitoring.md",
            &[r#"{"status":"green"}"#, "cellfs_disk_free_bytes "],
        ),
        (
            "operators/mirrors.md",
            &["from the folder", "from the server", "pull,push"],
        ),
    ] {
        let script = read_script(page);
        assert_contains_all(&ExampleMachine::new("desktop").run(&script), expected);
    }
}

#[needs::fuse]
#[test]
fn git_server_examples_run() {
    let script = read_script("programs/git-server.md");
    let output = ExampleMachine::new("desktop").run(&script);
    assert_contains_all(
        &output,
        &[r#"{"hello": "world"}"#, "greetings.json\nnotes.txt\n"],
    );
    assert!(!output.contains("notes.txt\nsecret\n"), "{output}");
}

#[needs::programs("ssh")]
#[test]
fn ssh_and_checkout_examples_run() {
    for page in ["programs/ssh.md", "programs/checkout.md"] {
        let script = read_script(page).replace("2222", &free_port().to_string());
        assert_contains_all(&ExampleMachine::new("desktop").run(&script), &["hello\n"]);
    }
}

#[needs::fuse]
#[test]
fn retention_examples_run() {
    let script = read_script("operators/retention.md");
    let output = ExampleMachine::new("desktop").run(&script);
    assert_contains_all(&output, &["would free about"]);

    let amount = output
        .lines()
        .find_map(|line| line.strip_prefix("would free "));
    let words = Vec::from_iter(amount.unwrap_or_default().split(' '));
    let [size, "MiB", "in", versions, "version" | "versions"] = words[..] else {
        panic!("the dry run names no size and count:\n{output}");
    };
    let tenths_of_mib: usize = size.replace('.', "").parse().expect("a size");
    let versions: usize = versions.parse().expect("a count");

    // The node commits an open file every second, so the log says how many versions the film had.
    let expired = output
        .lines()
        .filter(|line| line.contains("film") && line.contains("(older than the retention policy)"))
        .count();
    assert_eq!(versions, expired, "{output}");
    // The film has 19.1 MiB. An unfinished version adds only its last chunk.
    let most = 191 + 10 * (versions - 1);
    assert!((191..=most).contains(&tenths_of_mib), "{output}");
}

#[needs::fuse]
#[test]
fn a_destroyed_cell_returns_from_a_dated_backup() {
    let script = runnable_blocks(&read_section("operators/backup.md", DATED_BACKUPS)).concat();
    let output = ExampleMachine::new("desktop").run(&script);
    assert_contains_all(&output, &["held: backups", "final text\n", "first draft\n"]);
}

#[needs::fuse]
#[test]
fn member_examples_run() {
    let page = read_page("operators/members.md");
    let cell = ExampleCell::new();
    cell.desktop.run("cellfs mount /mnt/cell");
    let mut blocks = runnable_blocks(&page);
    // The last block removes the laptop, so no replication follows it.
    let forget = blocks.pop().expect("a block");
    let output = cell.run_blocks(&blocks) + &cell.desktop.run(forget);
    assert_contains_all(&output, &["USED BY", "forgot ", "(laptop)"]);
}

/// socat stands for the rented server, and records all that passes it.
const JOIN_THROUGH_SERVER: &str = r#"
socat -r sent -R received TCP-LISTEN:SERVER_PORT,bind=127.0.0.1,reuseaddr,fork "TCP:$CELLFS_LISTEN" &
trap "kill $!" EXIT
curl -s --retry 5 --retry-connrefused -o /dev/null -w 'status: %{http_code}\n' \
    http://127.0.0.1:SERVER_PORT/v1/status

echo 'for members only' > cell/note.txt
cellfs mount laptop --state laptop-state --listen 127.0.0.1:0 --name laptop \
    --join "$(cellfs invite --role writer --uses 2)"
cellfs sync --level all cell
cat laptop/note.txt
test -s sent
test -s received
test -z "$(grep -l 'for members only' sent received)"
cellfs node list
cellfs node stop --state laptop-state
"#;

#[needs::fuse]
#[needs::programs("socat")]
#[test]
fn security_examples_run() {
    let page = read_page("operators/security.md");
    let [forget, mount] = runnable_blocks(&page)[..] else {
        panic!("the page has other steps than forget and mount");
    };
    let script = [mount, JOIN_THROUGH_SERVER, forget, "cellfs node tickets"]
        .concat()
        .replace("203.0.113.7:3838", "127.0.0.1:SERVER_PORT")
        .replace("SERVER_PORT", &free_port().to_string());
    let output = ExampleMachine::new("desktop").run(&script);
    let expected = ["status: 403\n", "for members only\n", "writer", "revoked"];
    assert_contains_all(&output, &expected);
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn self_signed_certificate_examples_run() {
    let section = read_section("operators/https.md", "A self-signed certificate");
    let machine = ExampleMachine::new("desktop");
    machine.run("cellfs mount /mnt/cell");
    machine.run(&runnable_blocks(&section).concat());
    machine.run("curl -fsSk https://$CELLFS_LISTEN/v1/node");
}

/// Keeps Caddy on loopback and out of the system's trust store. Its own authority stands for
/// Let's Encrypt.
const CADDY_OPTIONS: &str = "{
    admin off
    local_certs
    skip_install_trust
    auto_https disable_redirects
    default_bind 127.0.0.1
}
";

/// Starts a node and Caddy, and makes curl and git trust only Caddy's authority.
const START_CADDY: &str = "
cellfs mount /mnt/cell
caddy run --config Caddyfile >&2 &
caddy=$!
trap 'kill $caddy' EXIT
export CURL_CA_BUNDLE=$HOME/.local/share/caddy/pki/authorities/local/root.crt
export GIT_SSL_CAINFO=$CURL_CA_BUNDLE
until curl -s -o /dev/null https://files.example.org; do
    kill -0 $caddy
    sleep 0.1
done
";

#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("caddy")]
#[test]
fn caddy_examples_run() {
    let section = read_section("operators/https.md", "A public certificate, with Caddy");

    let machine = ExampleMachine::new("desktop");
    let host = format!("localhost:{}", free_port());
    let site = find_block(&section, "caddyfile")
        .replace(DEFAULT_ADDRESS, &machine.address())
        .replace("files.example.org", &host);
    fs::write(machine.path("Caddyfile"), [CADDY_OPTIONS, &site].concat()).expect("written");

    let blocks = runnable_blocks(&section).concat();
    let script = [START_CADDY, &blocks].concat();
    let output = machine.run(&script.replace("files.example.org", &host));
    let link = format!("\nhttps://{host}/");
    assert_contains_all(&output, &[&link, "Our offer is 100.\n401\n"]);
    assert_eq!(machine.run("cat clone/offer.txt"), "Our offer is 100.\n");
}

#[needs::fuse]
#[test]
fn purge_examples_run() {
    let script = read_script("operators/purge.md");
    assert_contains_all(
        &ExampleMachine::new("desktop").run(&script),
        &["(purged)", "done"],
    );
}

#[needs::fuse]
#[test]
fn backup_examples_run() {
    let dated = read_section("operators/backup.md", DATED_BACKUPS);
    let rest = read_page("operators/backup.md").replace(&dated, "");
    let script = runnable_blocks(&rest).concat();
    assert_contains_all(
        &ExampleMachine::new("desktop").run(&script),
        &["the cursor is refused", "exported volume cell to rescued"],
    );
}

#[needs::fuse]
#[test]
fn copies_examples_run() {
    let script = read_script("operators/storing-large-files.md");
    let output = ExampleMachine::new("desktop").run(&script);
    assert_contains_all(
        &output,
        &["copies 3, heal after 30 min", "volume media is stored on"],
    );
}

#[needs::fuse]
#[test]
fn volume_examples_run() {
    let script = read_script("operators/volumes.md");
    let output = ExampleMachine::new("desktop").run(&script);
    assert_contains_all(&output, &["/photos.git"]);
}

#[needs::fuse]
#[test]
fn token_examples_run() {
    let script = read_script("programs/tokens.md");
    let output = ExampleMachine::new("desktop").run(&script);
    assert_contains_all(&output, &["hello\n", "403\n", "revoked website\n401\n"]);
}

#[needs::fuse]
#[test]
fn before_accept_examples_run() {
    let script = read_script("programs/before-accept.md");
    let output = ExampleMachine::new("desktop").run(&script);
    assert_contains_all(&output, &["remote: Error: remove the private key"]);
}

/// Starts nginx with `site.conf`, and sends a large file through it in both directions. Uses
/// `token` and `api` of the page.
const NGINX_TRIAL: &str = r#"
openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem \
    -subj /CN=demo -addext subjectAltName=IP:127.0.0.1
echo 'daemon off; pid nginx.pid; events {} http { access_log off; include site.conf;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
    uwsgi_temp_path tmp; scgi_temp_path tmp; }' >nginx.conf
timeout 10m nginx -p "$PWD" -c nginx.conf -e stderr &
trap "kill $!" EXIT

export CURL_CA_BUNDLE=$PWD/cert.pem GIT_SSL_CAINFO=$PWD/cert.pem
curl -s --retry 5 --retry-connrefused -o /dev/null -w 'without a token: %{http_code}\n' \
    https://PROXY_ADDRESS/v1/status
head -c 5M /dev/urandom >film
api -F file=@film https://PROXY_ADDRESS/v1/files/cell/film
git clone -q "https://any:$token@PROXY_ADDRESS/cell.git" clone
git -C clone lfs install --local
git -C clone lfs pull
cmp film clone/film
echo 'the clone is complete'
"#;

#[needs::fuse]
#[needs::programs("nginx")]
#[test]
fn http_examples_run() {
    let machine = ExampleMachine::new("desktop");
    let proxy = format!("127.0.0.1:{}", free_port());
    let site = find_block(&read_page("programs/http.md"), "nginx")
        .replace(DEFAULT_ADDRESS, &machine.address())
        .replace("listen 443", &format!("listen {proxy}"))
        .replace("/etc/nginx/", "");
    assert!(site.contains(&proxy), "nginx must stay on loopback");
    fs::write(machine.path("site.conf"), site).expect("written");

    let script = read_script("programs/http.md") + &NGINX_TRIAL.replace("PROXY_ADDRESS", &proxy);
    let output = machine.run(&script);
    assert_contains_all(
        &output,
        &[
            "valuevalue{\"keys\":[\"users/17\"]",
            "refused: 412\nvalue",
            "\"change\":1",
            "without a token: 401",
            "the clone is complete",
        ],
    );
}

#[needs::fuse]
#[test]
fn ordered_examples_run() {
    let script = read_script("programs/ordered.md");
    let output = ExampleMachine::new("desktop").run(&script);
    assert_contains_all(&output, &["/db ", "Voters: desktop"]);
}
