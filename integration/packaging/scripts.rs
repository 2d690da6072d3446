//! Checks that the scripts explain themselves, and change nothing before they have asked.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// A package manager, a container or a virtual machine starts these scripts, and no person does.
const STARTED_BY_MACHINES: &[&str] = &[
    "-init.sh",
    "/container-start.sh",
    "/control-nodes.sh",
    "/deb/postinst",
    "/deb/postrm",
    "/deb/prerm",
];

/// The programs by which a script would install, build or start something.
const ACTING_PROGRAMS: &[&str] = &[
    "apt-get",
    "cargo",
    "cellfs",
    "curl",
    "micromamba",
    "mktemp",
    "npm",
    "rustup",
    "sudo",
    "unshare",
];

/// A home, and stand-ins for the acting programs, which leave a file in that home and fail.
struct StubbedMachine(TempDir);

impl StubbedMachine {
    fn new() -> Self {
        let machine = Self(tempfile::tempdir().expect("a directory"));
        fs::create_dir(machine.path("home")).expect("a home");
        for name in ACTING_PROGRAMS {
            let body = format!("touch \"$HOME/ran-{name}\"; exit 99");
            machine.write_program(&format!("bin/{name}"), &body);
        }
        machine
    }

    /// Returns a machine that has every package, and a Rust that "builds" the program under test.
    fn with_rust(version: &str) -> Self {
        let machine = Self::new();
        let program = env!("CARGO_BIN_EXE_cellfs");
        machine.write_program("target/release/cellfs", &format!("exec '{program}' \"$@\""));
        let target = machine.path("target").display().to_string();
        let metadata = format!("echo '{{\"target_directory\":\"{target}\"}}'");
        machine.write_program("bin/cargo", &metadata);
        machine.write_program("bin/rustc", &format!("echo rustc {version}"));
        machine.write_program("bin/dpkg-query", "printf ' %s:installed ' \"$@\"");
        for name in ["cc", "fusermount3", "rustup"] {
            machine.write_program(&format!("bin/{name}"), "true");
        }
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write_program(&self, name: &str, body: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(&path, format!("#!/bin/sh\n{body}\n")).expect("written");
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("executable");
    }

    /// Runs a program in the home, and returns its exit code, its output and its errors.
    fn run(&self, program: impl AsRef<Path>, arguments: &[&str]) -> (Option<i32>, String, String) {
        let path = std::env::var("PATH").expect("a PATH");
        let output = Command::new(program.as_ref())
            .args(arguments)
            .current_dir(self.path("home"))
            .env_clear()
            .env("PATH", format!("{}:{path}", self.path("bin").display()))
            .env("HOME", self.path("home"))
            .env("PREFIX", "installed")
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::null())
            .output()
            .expect("it starts");
        let text = |bytes| String::from_utf8(bytes).expect("text");
        let code = output.status.code();
        (code, text(output.stdout), text(output.stderr))
    }

    fn assert_is_unchanged(&self, script: &Path) {
        let changes = Vec::from_iter(fs::read_dir(self.path("home")).expect("a home"));
        assert!(changes.is_empty(), "{}: {changes:?}", script.display());
    }
}

/// Returns the executable files below a directory whose first line ends with the interpreter.
fn find_scripts(directory: &Path, interpreter: &str) -> Vec<PathBuf> {
    let mut scripts = Vec::new();
    for entry in fs::read_dir(directory).expect("a directory").flatten() {
        let path = entry.path();
        let metadata = entry.metadata().expect("metadata");
        if metadata.is_dir() && !path.ends_with("target") && !path.ends_with(".git") {
            scripts.extend(find_scripts(&path, interpreter));
        } else if metadata.is_file() && metadata.permissions().mode() & 0o100 != 0 {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let first_line = text.lines().next().unwrap_or_default();
            let name = path.to_string_lossy();
            let is_for_people = !STARTED_BY_MACHINES.iter().any(|end| name.ends_with(end));
            if is_for_people && first_line.ends_with(interpreter) {
                scripts.push(path);
            }
        }
    }
    scripts
}

fn check_arguments_of_scripts(interpreter: &str) {
    let machine = StubbedMachine::new();
    let scripts = find_scripts(Path::new(ROOT), interpreter);
    assert!(scripts.len() >= 10, "{scripts:?}");
    for script in scripts {
        let name = script.file_name().expect("a name").to_string_lossy();
        let (code, help, errors) = machine.run(&script, &["--help"]);
        assert_eq!(code, Some(0), "{name} --help: {errors}");
        assert!(help.contains(&*name), "{name} shows no usage: {help}");

        for arguments in [&["--unknown"][..], &["all", "--unknown"]] {
            let (code, output, errors) = machine.run(&script, arguments);
            assert_eq!(code, Some(2), "{name} {arguments:?}: {output}{errors}");
            assert!(output.is_empty() && !errors.is_empty(), "{name}: {output}");
        }
        machine.assert_is_unchanged(&script);
    }
}

fn setup_script() -> PathBuf {
    Path::new(ROOT).join("packaging/setup.sh")
}

#[test]
fn shell_scripts_have_help_and_refuse_unknown_arguments() {
    check_arguments_of_scripts("sh");
}

#[needs::programs("python3")]
#[test]
fn python_scripts_have_help_and_refuse_unknown_arguments() {
    check_arguments_of_scripts("python3");
}

#[test]
fn setup_refuses_an_old_rust_before_it_installs_anything() {
    let machine = StubbedMachine::with_rust("1.63.0");
    for arguments in [&[][..], &["--for-tests"]] {
        let (code, _, errors) = machine.run(setup_script(), arguments);
        assert_eq!(code, Some(1));
        assert!(errors.contains("is rustc 1.63.0"), "{errors}");
    }
    machine.assert_is_unchanged(&setup_script());
}

#[test]
fn setup_installs_the_manual_pages_and_the_completions() {
    let machine = StubbedMachine::with_rust("1.200.0");
    let (code, output, errors) = machine.run(setup_script(), &[]);
    assert_eq!(code, Some(0), "{output}{errors}");
    for file in [
        "bin/cellfs",
        "share/man/man1/cellfs-mount.1",
        "share/bash-completion/completions/cellfs",
        "share/zsh/site-functions/_cellfs",
        "share/fish/vendor_completions.d/cellfs.fish",
    ] {
        let text = fs::read_to_string(machine.path("home/installed").join(file));
        assert!(text.expect(file).contains("cellfs"), "{file}");
    }
}

#[needs::programs("script")]
#[test]
fn setup_asks_on_a_terminal() {
    let machine = StubbedMachine::with_rust("1.200.0");
    let setup = setup_script().display().to_string();
    let answer = |word| {
        let line = format!("echo {word} | script -qec \"'{setup}'\" /dev/null");
        machine.run("sh", &["-c", &line])
    };

    let (code, output, _) = answer("n");
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("installed/bin/cellfs"), "{output}");
    machine.assert_is_unchanged(&setup_script());

    let (code, output, _) = answer("y");
    assert_eq!(code, Some(0), "{output}");
    assert_eq!(output.matches("Go on?").count(), 1, "{output}");
}
