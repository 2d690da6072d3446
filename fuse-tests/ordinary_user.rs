//! Running as an unprivileged user: `fusermount3` mounts and unmounts, and the mount is private.
//!
//! The tests need root to switch users. They also make `/dev/fuse` world-accessible, as on any
//! machine that allows user mounts.

mod programs;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

pub(crate) use harness::ordinary_user::USER;
use harness::shell::shell_words;
use harness::{TestCluster, free_port};

/// Makes `/dev/fuse` world-accessible and restores the mode on drop. Holds a file lock, so that a
/// concurrent test cannot restore the mode too early.
pub(crate) struct FuseDeviceGuard(Option<u32>, File);

impl FuseDeviceGuard {
    const PATH: &str = "/dev/fuse";

    pub(crate) fn open_to_all() -> Self {
        let device = File::open(Self::PATH).expect("FUSE");
        device.lock().expect("a lock");
        let mode = device.metadata().expect("FUSE").permissions().mode();
        if mode & 0o006 == 0o006 {
            return Self(None, device);
        }
        fs::set_permissions(Self::PATH, Permissions::from_mode(mode | 0o666)).expect("we may");
        Self(Some(mode), device)
    }
}

impl Drop for FuseDeviceGuard {
    fn drop(&mut self) {
        if let Some(mode) = self.0 {
            let _ = self.1.set_permissions(Permissions::from_mode(mode));
        }
    }
}

/// Runs a test as an ordinary user, on fresh nodes of that user.
pub(crate) fn as_ordinary_user(test: fn()) {
    let _device = FuseDeviceGuard::open_to_all();
    harness::ordinary_user::run_as_user(test);
}

/// An unprivileged user with a home directory and a copy of the binary.
pub(crate) struct UnprivilegedUser {
    home: PathBuf,
    program: PathBuf,
    pub(crate) state: PathBuf,
}

impl UnprivilegedUser {
    pub(crate) fn new(lab: &TestCluster) -> Self {
        let top = lab.path("");
        fs::set_permissions(&top, Permissions::from_mode(0o755)).expect("we may");
        let home = lab.dir("home");
        chown(&home, Some(USER), Some(USER)).expect("we may");
        // The build directory may be readable only by root.
        let program = lab.path("cellfs");
        fs::copy(harness::program(), &program).expect("copied");
        Self {
            state: home.join("state"),
            home,
            program,
        }
    }

    fn run(&self, program: impl AsRef<Path>, args: &[&str]) -> Output {
        Command::new(program.as_ref())
            .args(args)
            .env("CELLFS_STATE", &self.state)
            .env("HOME", &self.home)
            .current_dir(&self.home)
            .uid(USER)
            .gid(USER)
            .stdin(Stdio::null())
            .output()
            .expect("it starts")
    }

    /// Runs `cellfs`, asserts success and returns stdout.
    pub(crate) fn cellfs(&self, words: &[&str]) -> String {
        let out = self.run(&self.program, words);
        assert!(out.status.success(), "cellfs {words:?}: {out:?}");
        String::from_utf8(out.stdout).expect("UTF-8")
    }

    /// Runs a shell script, asserts success and returns stdout.
    pub(crate) fn sh(&self, script: &str) -> String {
        let [bash, arguments @ ..] = shell_words(script);
        let out = self.run(bash, &arguments);
        assert!(out.status.success(), "{script}: {out:?}");
        String::from_utf8(out.stdout).expect("UTF-8")
    }

    pub(crate) fn mount(&self, dir: &Path) {
        let listen = format!("127.0.0.1:{}", free_port());
        let dir = dir.display().to_string();
        self.cellfs(&["mount", &dir, "--listen", &listen]);
    }
}

fn mounts(dir: &Path) -> Vec<String> {
    let table = fs::read_to_string("/proc/self/mountinfo").expect("Linux");
    let at = format!(" {} ", dir.display());
    let mine = table.lines().filter(|l| l.contains(&at));
    mine.map(str::to_owned).collect()
}

#[needs::fuse]
#[test]
fn a_failed_mount_tells_a_missing_fusermount_from_a_denial() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let user = UnprivilegedUser::new(&lab);
    let dir = lab.mount_point("mnt");
    chown(&dir, Some(USER), Some(USER)).expect("we may");
    let programs = lab.dir("programs");
    let fake = programs.join("fusermount3");
    let mount = || {
        let listen = format!("127.0.0.1:{}", free_port());
        let words: [&str; 7] = [
            &format!("PATH={}", programs.display()),
            // Without this variable, fuser would find the real program in /bin.
            &format!("FUSERMOUNT_PATH={}", fake.display()),
            user.program.to_str().expect("UTF-8"),
            "mount",
            dir.to_str().expect("UTF-8"),
            "--listen",
            &listen,
        ];
        let refused = user.run("env", &words);
        assert_eq!(refused.status.code(), Some(1), "{refused:?}");
        String::from_utf8(refused.stderr).expect("UTF-8")
    };

    let said = mount();
    assert!(said.contains("fusermount3 is missing"), "{said}");
    assert!(said.contains("install fuse3"), "{said}");

    let denial = "fusermount3: mount failed: Permission denied";
    fs::write(&fake, format!("#!/bin/sh\necho '{denial}' >&2\nexit 1\n")).expect("written");
    let said = mount();
    assert!(said.contains("fusermount3 cannot be started"), "{said}");

    fs::set_permissions(&fake, Permissions::from_mode(0o755)).expect("we may");
    let said = mount();
    assert!(said.contains(denial), "{said}");
    assert!(said.contains("/etc/apparmor.d/local/fusermount3"), "{said}");
    assert!(!said.contains("install fuse3"), "{said}");
}

#[needs::fuse]
#[test]
fn mounts_writes_reads_and_unmounts() {
    assert!(
        rustix::process::geteuid().is_root(),
        "this test becomes another user, which needs root; CELLFS_NO_FUSE=1 skips"
    );
    let helper = Command::new("fusermount3").arg("--version").output();
    assert!(
        helper.is_ok_and(|o| o.status.success()),
        "fusermount3 is not installed (fuse3); CELLFS_NO_FUSE=1 skips"
    );
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let user = UnprivilegedUser::new(&lab);
    let dir = lab.mount_point("mnt");
    chown(&dir, Some(USER), Some(USER)).expect("we may");
    let folder = dir.display().to_string();

    user.mount(&dir);
    let node = lab.adopt(&user.state);
    let table = mounts(&dir);
    assert_eq!(table.len(), 1, "{table:?}");
    assert!(table[0].contains(" fuse.cellfs "), "{table:?}");
    assert!(table[0].contains("user_id=65534"), "{table:?}");
    assert!(!table[0].contains("allow_other"), "{table:?}");
    let uid = fs::read_to_string(format!("/proc/{node}/status")).expect("it runs");
    assert!(uid.contains("\nUid:\t65534\t65534"), "{uid}");

    let script = format!(
        "cd {folder}
         mkdir -p a/b; echo hello > a/b/f; ln -s b/f a/l; echo more >> a/b/f
         mv a/b/f a/b/g; ln -sf b/g a/l; chmod 640 a/b/g; sync a/b/g
         head -c 3000000 /dev/zero > big; rm -f none; rmdir a/none 2>/dev/null || true
         ls -lR > /dev/null
         test \"$(stat -c '%a %u' a/b/g)\" = '640 65534'
         test \"$(stat -c %s big)\" = 3000000
         cat a/l"
    );
    assert_eq!(user.sh(&script), "hello\nmore\n");
    // The user can set ACLs, and default ACLs are inherited.
    let script = format!(
        "cd {folder}/a; umask 077; mkdir shared; setfacl -m u:12345:r,g:54321:rw b/g
         setfacl -d -m u:12345:rx shared; mkdir shared/d; : > shared/f; chmod g-w b/g
         getfacl -cpnE b/g shared/d shared/f | tr -s '\\n' ' '"
    );
    assert_eq!(
        user.sh(&script),
        "user::rw- user:12345:r-- group::r-- group:54321:rw- mask::r-- other::--- \
         user::rwx user:12345:r-x group::--- mask::r-x other::--- default:user::rwx \
         default:user:12345:r-x default:group::--- default:mask::r-x default:other::--- \
         user::rw- user:12345:r-x group::--- mask::r-- other::--- "
    );
    // Without `allow_other`, the kernel denies access even to root.
    let root = fs::read_dir(&dir).expect_err("root looks in");
    assert_eq!(root.raw_os_error(), Some(libc::EACCES));

    // Add a second mount to the running node.
    let other = lab.mount_point("other");
    chown(&other, Some(USER), Some(USER)).expect("we may");
    let second = other.display().to_string();
    user.cellfs(&["mount", &second]);
    assert_eq!(user.sh(&format!("cat {second}/a/l")), "hello\nmore\n");
    user.cellfs(&["umount", &second]);
    assert!(mounts(&other).is_empty());

    // Mounting on another user's directory fails with a message and leaves no mount.
    let foreign = lab.mount_point("foreign").display().to_string();
    let refused = user.run(&user.program, &["mount", &foreign]);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains(&foreign), "{said}");
    assert!(mounts(Path::new(&foreign)).is_empty());

    // After a kill, the next mount replaces the dead mount.
    lab.kill(node);
    assert_eq!(mounts(&dir).len(), 1);
    user.mount(&dir);
    lab.adopt(&user.state);
    assert_eq!(mounts(&dir).len(), 1);
    assert_eq!(user.sh(&format!("cat {folder}/a/l")), "hello\nmore\n");

    user.cellfs(&["umount", "--all"]);
    assert!(mounts(&dir).is_empty());
    let out = user.run(&user.program, &["status"]);
    assert_eq!(out.status.code(), Some(4), "the node has ended: {out:?}");
    let said = harness::run(
        Command::new("find")
            .arg(&user.state)
            .args(["-not", "-uid"])
            .arg("65534"),
    );
    assert_eq!(said, "", "all of its state is the user's");
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_restart_keeps_mounts_open_files_and_working_directories() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let user = UnprivilegedUser::new(&lab);
    let [first, second] = ["first", "second"].map(|name| lab.mount_point(name));
    for dir in [&first, &second] {
        chown(dir, Some(USER), Some(USER)).expect("we may");
    }
    let second = second.display().to_string();
    user.mount(&first);
    lab.adopt(&user.state);
    user.cellfs(&["mount", &second]);

    let script = format!(
        "mkdir {second}/a; cd {second}/a; printf 'hello\\nmore\\n' > f; ln -s f l
         exec 3< l; read -r first <&3; {} restart; cat <&3; cat l",
        user.program.display()
    );
    let version = env!("CARGO_PKG_VERSION");
    let expected = format!("cellfs {version} serves 2 folders\nmore\nhello\nmore\n");
    assert_eq!(user.sh(&script), expected);
    user.cellfs(&["umount", "--all"]);
    assert!(mounts(&first).is_empty());
}

#[needs::fuse]
#[needs::programs("fincore")]
#[test]
fn a_file_that_an_ordinary_user_has_read_is_cached_only_once() {
    as_ordinary_user(|| {
        const FILM_BYTES: usize = 64 << 20;
        let lab = TestCluster::new();
        let node = lab.first("a");
        let film = testkit::noise(1, FILM_BYTES);
        node.write("film", &film);
        node.cli(&["sync"]);
        let node = node.stop().start();
        assert!(fs::read(node.at("film")).unwrap() == film);

        let count =
            "fincore --bytes --noheadings --output RES volumes/cell/chunks/containers/*.data";
        let cached = harness::shell::sh(node.state(), count);
        assert!(
            cached.trim().parse::<usize>().unwrap() < FILM_BYTES / 2,
            "{cached}"
        );
    });
}
