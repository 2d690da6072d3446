//! Writes the text of a node's systemd unit. All functions are pure.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use cellfs_base::mount_options::MountOptions;

const SYSTEM_UNIT: &str = include_str!("../../../packaging/cellfs.service");
const USER_UNIT: &str = include_str!("../../../packaging/cellfs-user.service");
/// The first line of the files that `cellfs service` may replace and remove.
pub(super) const GENERATED_MARK: &str =
    "# Written by `cellfs service enable`, which replaces this file.";

/// A folder that the service mounts.
#[derive(Debug)]
pub(in crate::cli) struct ServiceFolder {
    pub(in crate::cli) dir: PathBuf,
    pub(in crate::cli) volume: String,
    pub(in crate::cli) options: MountOptions,
}

/// What the service runs.
#[derive(Debug)]
pub(super) struct ServicePlan {
    pub(super) program: PathBuf,
    pub(super) is_for_user: bool,
    pub(super) state: PathBuf,
    pub(super) config: Option<PathBuf>,
    pub(super) content_dir: Option<PathBuf>,
    /// The further files and directories that the settings name.
    pub(super) named_paths: Vec<PathBuf>,
    /// The directory at which the relative paths of the configuration file start, if it has any. It is valid text.
    pub(super) working_dir: Option<PathBuf>,
    pub(super) folders: Vec<ServiceFolder>,
}

/// Quotes a word by the rules of systemd.syntax(7), and keeps systemd from replacing specifiers in it.
fn quote(word: impl AsRef<OsStr>) -> String {
    let mut text = String::from('"');
    for byte in word.as_ref().as_encoded_bytes() {
        match byte {
            b'%' => text += "%%",
            b'"' | b'\\' => text.extend(['\\', char::from(*byte)]),
            b' '..=b'~' => text.push(char::from(*byte)),
            _ => text += &format!("\\x{byte:02x}"),
        }
    }
    text + "\""
}

/// Quotes a path for `RequiresMountsFor`, which takes no escapes of bytes. For a name that is no text, its directory has to do.
fn quote_path(path: &Path) -> String {
    let mut texts = path.ancestors().filter_map(Path::to_str);
    let text = texts
        .find(|text| !text.contains(char::is_control))
        .unwrap_or("/");
    let escaped = text
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('%', "%%");
    format!("\"{escaped}\"")
}

/// Like [`quote`], for the argument of a command, in which systemd also replaces variables.
fn quote_argument(word: impl AsRef<OsStr>) -> String {
    quote(word).replace('$', "$$")
}

/// Returns a text of [`ServicePlan::render_drop_in`] without the mount of one folder.
pub(super) fn remove_from_drop_in(text: &str, dir: &Path) -> String {
    // A quote inside a word has a backslash before it, so only a whole word follows a space.
    let word = format!(" {}", quote_argument(dir));
    let mut kept = String::new();
    for line in text.lines() {
        let before_options = line.rsplit_once(" -o ").map_or("", |(start, _)| start);
        if line.starts_with("ExecStartPost=") && before_options.ends_with(&word) {
            continue;
        }
        let first_folder = line
            .strip_suffix(&word)
            .filter(|_| line.starts_with("ExecStart="));
        match first_folder.and_then(|start| start.rsplit_once(" -o ")) {
            Some((start, _)) => kept += &start.replacen("\" mount -f ", "\" serve -f ", 1),
            None => kept += line,
        }
        kept.push('\n');
    }
    kept
}

impl ServicePlan {
    /// Returns the unit of the package without the commands that the drop-in file has.
    pub(super) fn render_unit(&self) -> String {
        let unit = if self.is_for_user {
            USER_UNIT
        } else {
            SYSTEM_UNIT
        };
        let is_kept = |line: &&str| {
            !["#", "ExecStart", "ExecReload", "StateDirectory"]
                .iter()
                .any(|start| line.starts_with(start))
        };
        let lines = Vec::from_iter(unit.lines().filter(is_kept));
        format!("{GENERATED_MARK}\n{}\n", lines.join("\n"))
    }

    /// Returns the drop-in file with the commands.
    pub(super) fn render_drop_in(&self) -> String {
        let mut lines = vec![GENERATED_MARK.to_owned(), "[Unit]".to_owned()];
        lines.extend(
            self.list_needed_paths()
                .map(|path| format!("RequiresMountsFor={}", quote_path(path))),
        );
        lines.extend(
            [
                "",
                "[Service]",
                "ExecStartPre=",
                "ExecStart=",
                "ExecReload=",
            ]
            .map(str::to_owned),
        );

        if let Some(dir) = &self.working_dir {
            // This setting takes no quotes. The slash protects a space or a backslash at the end.
            let dir = dir.display().to_string().replace('%', "%%");
            lines.push(format!("WorkingDirectory={}/", dir.trim_end_matches('/')));
        }

        let program = quote(&self.program);
        let state = format!("--state {}", quote_argument(&self.state));
        let config = self
            .config
            .as_ref()
            .map(|file| format!(" --config {}", quote_argument(file)))
            .unwrap_or_default();
        let mut folders = self.folders.iter();
        lines.push(match folders.next() {
            Some(folder) => format!(
                "ExecStart={program} mount -f {state}{config} --volume={} -o {} {}",
                folder.volume,
                folder.options.to_list(),
                quote_argument(&folder.dir)
            ),
            None => format!("ExecStart={program} serve -f {state}{config}"),
        });

        // One folder that fails must not stop the others.
        lines.push(format!(
            "Environment={}",
            quote([OsStr::new("CELLFS_STATE"), self.state.as_os_str()].join(OsStr::new("=")))
        ));
        for folder in folders {
            let helper = quote([OsStr::new("-@"), self.program.as_os_str()].join(OsStr::new("")));
            lines.push(format!(
                "ExecStartPost={helper} mount.cellfs cellfs:{} {} -o {}",
                folder.volume,
                quote_argument(&folder.dir),
                folder.options.to_list()
            ));
        }
        lines.push(format!("ExecReload={program} node restart {state}"));
        lines.join("\n") + "\n"
    }

    /// Lists the paths whose file systems must be mounted first. A user's manager cannot mount any.
    fn list_needed_paths(&self) -> impl Iterator<Item = &Path> {
        // A folder itself would name the mount that this service makes.
        let parents = self.folders.iter().filter_map(|folder| folder.dir.parent());
        let named = self.named_paths.iter().map(PathBuf::as_path);
        let parents = parents.chain(named).filter(|parent| {
            !self
                .folders
                .iter()
                .any(|folder| parent.starts_with(&folder.dir))
        });
        let own = [&self.program, &self.state]
            .into_iter()
            .chain(&self.config)
            .chain(&self.content_dir);
        own.map(PathBuf::as_path)
            .chain(parents)
            .filter(|_| !self.is_for_user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_needed_path_keeps_its_letters() {
        assert_eq!(
            quote_path(Path::new("/Bücher/a \"b\\ %h")),
            r#""/Bücher/a \"b\\ %%h""#
        );
        assert_eq!(quote_path(Path::new("/disk/a\nb/c")), r#""/disk""#);
    }

    fn plan(is_for_user: bool) -> ServicePlan {
        ServicePlan {
            program: "/usr/bin/cellfs".into(),
            is_for_user,
            state: "/state".into(),
            config: None,
            content_dir: None,
            named_paths: vec!["/disk/100% a/cert.pem".into()],
            working_dir: Some("/disk/100% a".into()),
            folders: Vec::new(),
        }
    }

    #[test]
    fn a_written_unit_waits_for_the_sessions_only_when_it_stops() {
        for is_for_user in [false, true] {
            let unit = plan(is_for_user).render_unit();
            let commands = Vec::from_iter(unit.lines().filter(|line| line.starts_with("Exec")));
            assert!(commands.len() == 1 && commands[0].starts_with("ExecStop="));
            assert!(!unit.contains("Before="));
        }
    }

    #[test]
    fn a_folder_leaves_the_drop_in_file_and_the_others_stay() {
        let render = |dirs: &[&str]| {
            let folder = |dir: &&str| ServiceFolder {
                dir: dir.into(),
                volume: "cell".to_owned(),
                options: MountOptions::default(),
            };
            let folders = dirs.iter().map(folder).collect();
            ServicePlan {
                folders,
                ..plan(true)
            }
            .render_drop_in()
        };
        let first = "/a -o $b";
        let second = "/c \"/d";
        let all = render(&[first, second, "/d"]);
        let remove = |dir: &str| remove_from_drop_in(&all, Path::new(dir));
        assert_eq!(remove("/other"), all);
        assert_eq!(remove("/d"), render(&[first, second]));
        assert_eq!(remove(second), render(&[first, "/d"]));

        let served = remove(first);
        let start = "\nExecStart=\"/usr/bin/cellfs\" serve -f --state \"/state\" --volume=cell\n";
        assert!(served.contains(start), "{served}");
        assert_eq!(served.matches("mount.cellfs").count(), 2);
    }

    #[test]
    fn relative_paths_keep_their_directory() {
        let text = plan(false).render_drop_in();
        assert!(text.contains("\nWorkingDirectory=/disk/100%% a/\n"));
        assert!(text.contains("\nRequiresMountsFor=\"/disk/100%% a/cert.pem\"\n"));
    }

    #[test]
    fn a_name_stays_one_word_without_specifiers_or_variables() {
        assert_eq!(
            quote_argument("a b\"c\\ %h $HOME\nExecStart=é"),
            r#""a b\"c\\ %%h $$HOME\x0aExecStart=\xc3\xa9""#
        );
    }
}
