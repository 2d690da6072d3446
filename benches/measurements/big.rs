//! Measures time and memory on two nodes for a volume of 1,000,000 files and a directory of
//! 200,000. Run by `packaging/bench.sh big`.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use harness::{RunningNode, TestCluster, rounds};

/// Files per directory in the large tree.
const FILES_PER_DIRECTORY: usize = 20;
/// The number of threads creating files.
const WRITER_THREADS: usize = 2;

struct NodePair {
    nodes: Vec<RunningNode>,
}

impl NodePair {
    /// Runs `act`, then prints the duration and the current and peak memory per node in MiB.
    fn timed<T>(&self, what: &str, act: impl FnOnce(&Self) -> T) -> T {
        let begin = Instant::now();
        let done = act(self);
        let ms = begin.elapsed().as_secs_f64() * 1e3;
        let memory: Vec<String> = self
            .nodes
            .iter()
            .map(|n| {
                let (now, most) = n.memory_mib();
                format!("{now} ({most})")
            })
            .collect();
        println!("{what:<52}{ms:>12.0} ms{:>28}", memory.join(", "));
        done
    }

    fn here(&self) -> &Path {
        self.nodes[0].dir()
    }

    fn there(&self) -> &Path {
        self.nodes[1].dir()
    }

    /// Prints the median time until an edit in `from` is visible in `to`.
    fn edit(&self, what: &str, from: &Path, to: &Path, path: &str) {
        let mut times: Vec<f64> = (0..5)
            .map(|n| {
                let text = format!("{what} {n}");
                let begin = Instant::now();
                fs::write(from.join(path), &text).expect("written");
                let end = begin + Duration::from_secs(600);
                while fs::read(to.join(path)).map_or(true, |b| b != text.as_bytes()) {
                    assert!(Instant::now() < end, "{path} did not come");
                    std::thread::sleep(Duration::from_micros(200));
                }
                begin.elapsed().as_secs_f64() * 1e3
            })
            .collect();
        times.sort_by(f64::total_cmp);
        println!("{what:<52}{:>12.0} ms, the median of 5", times[2]);
    }
}

fn make(dir: &Path, files: usize) {
    let dirs = files.div_ceil(FILES_PER_DIRECTORY);
    std::thread::scope(|s| {
        for maker in 0..WRITER_THREADS {
            s.spawn(move || {
                for d in (0..dirs).filter(|d| d % WRITER_THREADS == maker) {
                    let at = dir.join(directory(d));
                    fs::create_dir_all(&at).expect("made");
                    for f in 0..FILES_PER_DIRECTORY {
                        let text = format!("file {f} of directory {d}\n");
                        fs::write(at.join(format!("f{f}")), text).expect("written");
                    }
                }
            });
        }
    });
}

fn directory(d: usize) -> String {
    format!("a{}/b{}/c{d}", d % 50, d / 50 % 20)
}

fn shell(words: &[&str], dir: &Path) {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).arg(dir).stdout(Stdio::null());
    assert!(command.status().expect("it runs").success(), "{words:?}");
}

#[needs::fuse]
#[test]
fn a_volume_of_a_million_files() {
    let files = rounds("CELLFS_BENCH_BIG_FILES", 1_000_000);
    let wide = rounds("CELLFS_BENCH_WIDE_FILES", 200_000);
    let lab = TestCluster::with_timeout(Duration::from_secs(6 * 3_600));
    let pair = NodePair { nodes: lab.cell(2) };
    println!("{:<52}{:>15}{:>28}", "", "", "MiB now (at most)");
    let whole = |p: &NodePair| {
        harness::wait_converged(
            &[&p.nodes[0], &p.nodes[1]],
            "cell",
            Duration::from_secs(3_600),
        )
    };
    pair.timed(
        &format!("{files} files, {FILES_PER_DIRECTORY} in a directory, made"),
        |p| {
            make(p.here(), files);
        },
    );
    pair.timed("until both nodes have all", whole);
    pair.timed(&format!("{wide} files in one directory, made"), |p| {
        let dir = p.here().join("wide");
        fs::create_dir(&dir).expect("made");
        for f in 0..wide {
            fs::write(dir.join(format!("f{f}")), f.to_string()).expect("written");
        }
    });
    pair.timed("until both nodes have all", whole);
    let begin = Instant::now();
    let stopped: Vec<_> = pair.nodes.into_iter().map(RunningNode::stop).collect();
    println!(
        "{:<52}{:>12.0} ms",
        "both nodes stopped",
        begin.elapsed().as_secs_f64() * 1e3
    );
    let begin = Instant::now();
    let nodes: Vec<RunningNode> = stopped
        .into_iter()
        .map(harness::TestNodeBuilder::start)
        .collect();
    let pair = NodePair { nodes };
    println!(
        "{:<52}{:>12.0} ms",
        "and mounted again",
        begin.elapsed().as_secs_f64() * 1e3
    );
    let one = directory(files / FILES_PER_DIRECTORY / 2);
    pair.timed("first ls of the top", |p| shell(&["ls"], p.here()));
    pair.timed("first ls of a small directory", |p| {
        shell(&["ls"], &p.here().join(&one));
    });
    pair.timed("first ls of the wide directory", |p| {
        shell(&["ls", "-U"], &p.here().join("wide"));
    });
    pair.timed("and again", |p| {
        shell(&["ls", "-U"], &p.here().join("wide"));
    });
    let small = format!("{one}/f3");
    pair.edit(
        "an edit in a small directory, read there",
        pair.here(),
        pair.there(),
        &small,
    );
    pair.edit(
        "an edit there, read here",
        pair.there(),
        pair.here(),
        &small,
    );
    pair.edit(
        "an edit in the wide directory, read there",
        pair.here(),
        pair.there(),
        "wide/f7",
    );
    pair.timed("ls -l of the wide directory", |p| {
        shell(&["ls", "-l"], &p.here().join("wide"));
    });
    pair.timed("find, of all", |p| shell(&["find"], p.here()));
    pair.timed("and again", |p| shell(&["find"], p.here()));
    pair.edit(
        "an edit in a small directory after it, read there",
        pair.here(),
        pair.there(),
        &small,
    );
    pair.timed("rm -rf of a fiftieth", |p| {
        fs::remove_dir_all(p.here().join("a1")).expect("gone");
    });
    pair.timed("until both nodes have it", whole);
    assert!(!pair.there().join("a1").exists(), "it is gone there");
}
