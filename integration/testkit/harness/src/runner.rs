//! The `main` of the test programs. It decides at run time which tests this machine can run, and
//! reports the others as ignored, with the reason. One build therefore serves every user and kernel.
//!
//! The command line is that of Rust's own runner, so cargo and nextest can drive it. Each test runs in
//! a process of its own, unless `--nocapture` asks for its output.

mod machine_needs;

use std::io::{Read, Seek};
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::OnceLock;

use clap::Parser;
use libtest_mimic::{Arguments, Completion, Failed, Trial};

#[doc(hidden)]
pub use inventory::submit;
pub use machine_needs::{Need, parse_kernel_release};

/// With 1, the slow tests run at their everyday sizes.
const SLOW_VARIABLE: &str = "CELLFS_TEST_SLOW";

/// The `cellfs` that cargo has built for this test program.
pub(crate) static BUILT_PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// What the attributes of the crate `needs` say about a test.
#[derive(Clone, Copy, Debug)]
pub enum Condition {
    /// The test runs only on request, for this reason.
    Ignored(&'static str),
    Slow,
    Needs(Need),
}

/// A function with the attribute `#[test]`.
#[derive(Debug)]
pub struct RegisteredTest {
    /// The path of the function, which begins with the name of its crate.
    pub path: &'static str,
    pub function: fn(),
    pub conditions: &'static [Condition],
}

inventory::collect!(RegisteredTest);

impl RegisteredTest {
    fn name(&self) -> &'static str {
        self.path.split_once("::").expect("a crate's name").1
    }

    /// Returns what the machine lacks for this test.
    fn find_unmet_need(&self, common_needs: &[Need]) -> Option<String> {
        let own_needs = self
            .conditions
            .iter()
            .filter_map(|condition| match condition {
                Condition::Needs(need) => Some(need),
                _ => None,
            });
        common_needs
            .iter()
            .chain(own_needs)
            .find_map(Need::explain_lack)
    }

    /// Returns why this test runs only on request.
    fn find_reason_to_leave_out(&self) -> Option<&'static str> {
        let runs_slow_tests = testkit::is_full_run() || testkit::rounds(SLOW_VARIABLE, 0) == 1;
        self.conditions
            .iter()
            .find_map(|condition| match condition {
                Condition::Ignored(reason) => Some(*reason),
                Condition::Slow if !runs_slow_tests => {
                    Some("slow; packaging/test.sh --full runs it")
                }
                _ => None,
            })
    }
}

#[derive(Debug, Parser)]
#[command(mut_arg("nocapture", |option| option.alias("no-capture")))]
struct RunnerArguments {
    #[command(flatten)]
    standard: Arguments,
    /// Further filters. A test runs if it matches any filter
    more_filters: Vec<String>,
    /// List the tests that this machine cannot run, with the reasons
    #[arg(long)]
    unmet: bool,
}

impl RunnerArguments {
    fn selects(&self, name: &str) -> bool {
        let mut filters = self.standard.filter.iter().chain(&self.more_filters);
        let matches = |filter: &String| {
            if self.standard.exact {
                name == filter
            } else {
                name.contains(filter)
            }
        };
        let is_skipped = self.standard.skip.iter().any(matches);
        !is_skipped && (self.standard.filter.is_none() || filters.any(matches))
    }

    fn asks_for_ignored_tests(&self) -> bool {
        self.standard.ignored || self.standard.include_ignored
    }

    /// Returns whether each selected test must run or fail. nextest, and tests that start this program
    /// again, name one test with these options, and would count an ignored test as passed.
    fn forbids_ignoring(&self) -> bool {
        self.asks_for_ignored_tests() || (self.standard.exact && self.standard.nocapture)
    }
}

/// Runs the tests that the command line selects. `program` is `CARGO_BIN_EXE_cellfs`, and every test has
/// the `common_needs`. Must be the first call in `main`.
pub fn run_tests(program: &str, common_needs: &[Need]) -> ExitCode {
    let arguments = RunnerArguments::parse();
    BUILT_PROGRAM.get_or_init(|| program.into());
    prepare_environment();

    let mut tests = Vec::from_iter(inventory::iter::<RegisteredTest>);
    tests.retain(|test| arguments.selects(test.name()));
    tests.sort_by_key(|test| test.name());
    if arguments.unmet {
        for test in tests {
            if let Some(lack) = test.find_unmet_need(common_needs) {
                println!("{}: {lack}", test.name());
            }
        }
        return ExitCode::SUCCESS;
    }

    let from_environment = || std::env::var("RUST_TEST_THREADS").ok()?.parse().ok();
    let test_threads = arguments.standard.test_threads.or_else(from_environment);
    if test_threads == Some(0) {
        eprintln!("error: the number of test threads must not be 0");
        return ExitCode::FAILURE;
    }

    let trials = tests
        .into_iter()
        .map(|test| plan_trial(test, &arguments, common_needs));
    let standard = Arguments {
        filter: None,
        test_threads,
        // `cargo bench` passes this flag, under which the library would ignore every test.
        bench: false,
        ..arguments.standard.clone()
    };
    libtest_mimic::run(&standard, trials.collect()).exit_code()
}

/// Returns the directory in which `packaging/setup.sh --for-tests` installs its tools.
pub fn tools_directory() -> PathBuf {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let cache = variable("XDG_CACHE_HOME")
        .unwrap_or_else(|| variable("HOME").unwrap_or_default().join(".cache"));
    variable("CELLFS_TEST_TOOLS").unwrap_or_else(|| cache.join("cellfs-test-tools"))
}

fn prepare_environment() {
    let tools = tools_directory();
    let mut path = Vec::from_iter(std::env::split_paths(
        &std::env::var_os("PATH").unwrap_or_default(),
    ));
    if !path.contains(&tools.join("bin")) {
        path.insert(0, tools.join("bin"));
    }
    let path =
        std::env::join_paths(path).expect("the directory of the tools has no colon in its name");

    // SAFETY: `main` has started no thread yet.
    unsafe {
        std::env::set_var("PATH", path);
        // Personal settings of git must not decide whether a test passes.
        std::env::set_var("GIT_CONFIG_GLOBAL", "/dev/null");
        std::env::set_var("GIT_CONFIG_NOSYSTEM", "1");
    }
}

fn plan_trial(
    test: &'static RegisteredTest,
    arguments: &RunnerArguments,
    common_needs: &[Need],
) -> Trial {
    let lack = test.find_unmet_need(common_needs);
    let reason = lack
        .clone()
        .or_else(|| test.find_reason_to_leave_out().map(str::to_owned));
    let is_requested = arguments.forbids_ignoring();
    let shows_output = arguments.standard.nocapture;
    let is_benchmark = arguments.standard.bench;
    // The library prints no reason for a test with this flag, so only lists and requests get the flag.
    let has_ignored_flag =
        reason.is_some() && (arguments.standard.list || arguments.asks_for_ignored_tests());

    let trial = Trial::ignorable_test(test.name(), move || {
        if let Some(reason) = reason.filter(|_| !is_requested) {
            return Ok(Completion::ignored_with(reason));
        }
        if let Some(lack) = lack {
            return Err(format!("this test {lack}").into());
        }
        if shows_output {
            run_in_thread(test)?;
        } else {
            run_in_process(test, is_benchmark)?;
        }
        Ok(Completion::Completed)
    });
    trial.with_ignored_flag(has_ignored_flag)
}

/// The thread has the name of the test, from which the test kit derives its seeds.
fn run_in_thread(test: &RegisteredTest) -> Result<(), Failed> {
    let thread = std::thread::Builder::new().name(test.name().to_owned());
    let ended = thread.spawn(test.function)?.join();
    ended.map_err(|_| Failed::without_message())
}

fn run_in_process(test: &RegisteredTest, is_benchmark: bool) -> Result<(), Failed> {
    // A process that outlives the test would keep a pipe open.
    let mut log = tempfile::tempfile()?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--exact", test.name(), "--nocapture"]);
    if is_benchmark {
        command.arg("--bench");
    }
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log.try_clone()?);
    let status = command.status()?;
    let mut output = Vec::new();
    log.rewind()?;
    log.read_to_end(&mut output)?;
    let output = String::from_utf8_lossy(&output);
    // A process that has run nothing exits with 0 too.
    if status.success() && output.contains(" 1 passed;") {
        return Ok(());
    }
    Err(format!("{status}\n{output}").into())
}
