//! `cellfs service`: makes systemd start the running node after each boot, with the same folders and settings.
//!
//! The unit is that of the package, or a copy of it. A drop-in file replaces its commands.

mod unit;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cellfs_base::config::paths::{default_state, expand_home};
use cellfs_base::io_error::if_present;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_base::{durable, mount_table};
use cellfs_cell::volumes::reports::MountStatus;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;
use cellfs_health::reports::NodeStatus;
use clap::Subcommand;

pub(super) use self::unit::ServiceFolder;
use self::unit::{GENERATED_MARK, ServicePlan, remove_from_drop_in};
use super::args::StateArgs;
use super::cells::{self, LocalCell};
use super::config::keys::{FOLDER_KEYS, SettingKey};
use super::config::last_start::LastStart;
use super::config::stored::{StoredSettings, read_table};
use super::output::{print_line, print_note};
use super::paths::{lexical, quoted};

#[derive(Debug, Subcommand)]
pub(super) enum ServiceSubcommand {
    /// Start this node after each boot, with its current folders and settings; outside a folder, every cell
    Enable(StateArgs),
    /// No longer start this node after a boot; it keeps running now
    Disable(StateArgs),
}

pub(super) fn run(command: &ServiceSubcommand) -> CommandResult<()> {
    let (ServiceSubcommand::Enable(chosen) | ServiceSubcommand::Disable(chosen)) = command;
    let apply = |state: &StateArgs| match command {
        ServiceSubcommand::Enable(_) => enable(state),
        ServiceSubcommand::Disable(_) => disable(&state.dir()),
    };
    let covered = match command {
        ServiceSubcommand::Enable(_) => cells::list_joined_unless_chosen(chosen),
        ServiceSubcommand::Disable(_) => cells::list_unless_chosen(chosen),
    };
    match covered {
        Some(cells) => cells::run_for_each(&cells, apply),
        None => apply(chosen),
    }
}

/// Says that a new cell does not come back after a boot, if the default cell does.
pub(super) fn note_if_only_default_starts(state: &Path) {
    let starts = |state: &Path| NodeService::of(state).is_ok_and(|service| service.is_enabled());
    if starts(&default_state()) && !starts(state) {
        print_note(
            "Unlike the default cell, it does not start at boot until you run: cellfs service enable",
        );
    }
}

/// Keeps the service of a node from mounting a folder at the next boot.
pub(super) fn remove_folder(state: &Path, dir: &Path) -> CommandResult<()> {
    // A user without a home directory has no units.
    let Ok(service) = NodeService::of(state) else {
        return Ok(());
    };
    let drop_in = fs::read_to_string(service.drop_in()).unwrap_or_default();
    if !drop_in.starts_with(GENERATED_MARK) {
        if service.is_enabled() {
            print_note(format!(
                "Warning: if {} mounts {}, it hides the plain files at the next boot. To prevent that, run \
                 `cellfs service enable`, which takes the present folders, or `cellfs service disable`.",
                service.name,
                quoted(dir)
            ));
        }
        return Ok(());
    }

    let changed = remove_from_drop_in(&drop_in, dir);
    if changed != drop_in {
        write_unit_file(&service.drop_in(), &changed)?;
        print_note(format!(
            "{} no longer mounts {}.",
            service.name,
            quoted(dir)
        ));
    }
    // systemd would restart a failed node with the old commands.
    if has_systemd()
        && let Err(failure) = service.control(&["daemon-reload"])
    {
        print_note(format!("Warning: {failure}"));
    }
    Ok(())
}

/// Warns if `/etc/fstab` mounts a folder on a directory that has plain files now.
pub(super) fn warn_of_fstab_entry(dir: &Path) {
    let table = fs::read("/etc/fstab").unwrap_or_default();
    if has_fstab_entry(&String::from_utf8_lossy(&table), dir) {
        print_note(format!(
            "Warning: /etc/fstab mounts a folder on {}, which would hide the plain files. Remove that line.",
            quoted(dir)
        ));
    }
}

fn has_fstab_entry(table: &str, dir: &Path) -> bool {
    table.lines().any(|line| {
        let fields = Vec::from_iter(line.split_whitespace());
        matches!(fields[..], [source, place, "cellfs" | "fuse.cellfs", ..]
            if !source.starts_with('#') && Path::new(&place.replace(r"\040", " ")) == dir)
    })
}

/// The systemd service of one state directory.
#[derive(Debug)]
pub(super) struct NodeService {
    name: String,
    /// The user whose manager runs the service, or `None` for the system's manager.
    user: Option<u32>,
    /// The directory for the administrator's units.
    dir: PathBuf,
}

impl NodeService {
    pub(super) fn of(state: &Path) -> CommandResult<Self> {
        let user = rustix::process::geteuid();
        let user = (!user.is_root()).then(|| user.as_raw());
        let dir = match (
            user,
            std::env::var_os("XDG_CONFIG_HOME").filter(|dir| !dir.is_empty()),
        ) {
            (None, _) => PathBuf::from("/etc/systemd/system"),
            (Some(_), Some(config)) => Path::new(&config).join("systemd/user"),
            (Some(_), None) => {
                expand_home("~/.config/systemd/user".into()).map_err(CommandError::failed)?
            }
        };

        let name = if state == default_state() {
            "cellfs.service".to_owned()
        } else if let Some(cell) = LocalCell::with_state(state) {
            format!("cellfs-{}.service", cell.name)
        } else {
            let mut hasher = Sha256Hasher::default();
            hasher.update(state.as_os_str().as_encoded_bytes());
            let hash = hasher
                .finish()
                .first_chunk()
                .copied()
                .map_or(0, u32::from_be_bytes);
            format!("cellfs-{hash:08x}.service")
        };
        Ok(Self { name, user, dir })
    }

    fn drop_in(&self) -> PathBuf {
        self.dir.join(format!("{}.d/folders.conf", self.name))
    }

    /// Returns whether systemd starts the service by itself.
    pub(super) fn is_enabled(&self) -> bool {
        let target = if self.user.is_some() {
            "default"
        } else {
            "multi-user"
        };
        self.dir
            .join(format!("{target}.target.wants"))
            .join(&self.name)
            .exists()
    }

    fn control(&self, words: &[&str]) -> CommandResult<String> {
        let mut systemctl = Command::new("systemctl");
        if let Some(user) = self.user {
            systemctl.arg("--user");
            // `su` and `sudo` do not set this variable, without which systemctl finds no manager.
            if std::env::var_os("XDG_RUNTIME_DIR").is_none() {
                systemctl.env("XDG_RUNTIME_DIR", format!("/run/user/{user}"));
            }
        }
        run_program(systemctl.args(words)).map_err(|why| {
            let failure = CommandError::failed(format!("systemctl {}: {why}", words.join(" ")));
            match self.user {
                Some(user) => failure.hint(format!("if this user has no session of systemd, run first: sudo loginctl enable-linger {user}")),
                None => failure,
            }
        })
    }

    /// Writes the drop-in file, and the unit unless a package or a person has installed one.
    fn install(&self, plan: &ServicePlan) -> CommandResult<()> {
        self.control(&["daemon-reload"])?;
        let installed =
            self.control(&["show", "--value", "--property", "FragmentPath", &self.name])?;
        if installed.is_empty() || self.has_generated_unit() {
            write_unit_file(&self.dir.join(&self.name), &plan.render_unit())?;
        }
        write_unit_file(&self.drop_in(), &plan.render_drop_in())?;
        self.control(&["daemon-reload"]).map(drop)
    }

    fn has_generated_unit(&self) -> bool {
        fs::read_to_string(self.dir.join(&self.name))
            .is_ok_and(|text| text.starts_with(GENERATED_MARK))
    }
}

/// The service that runs a node now, whoever has written its unit.
pub(super) struct RunningService {
    service: NodeService,
    /// The properties with the unit's start commands.
    commands: String,
}

impl RunningService {
    /// Returns the service whose main process is `pid`. A node that a job or a terminal has started has none.
    pub(super) fn of_process(pid: u32) -> Option<Self> {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let group = groups.lines().find(|group| group.ends_with(".service"))?;
        let mut service = NodeService::of(&default_state()).ok()?;
        group.rsplit('/').next()?.clone_into(&mut service.name);
        service.user = service.user.filter(|_| group.contains("/user@"));

        let properties = "--property=MainPID,ExecStart,ExecStartPost";
        let commands = service.control(&["show", properties, &service.name]).ok()?;
        let is_main = commands
            .lines()
            .any(|line| line == format!("MainPID={pid}"));
        is_main.then_some(Self { service, commands })
    }

    /// Returns whether a start command of the service has `dir` as an argument.
    pub(super) fn names(&self, dir: &Path) -> bool {
        self.commands.contains(&format!(" {} ", dir.display()))
    }

    pub(super) fn restart_command(&self) -> String {
        let systemctl = match self.service.user {
            Some(_) => "systemctl --user",
            None if rustix::process::geteuid().is_root() => "systemctl",
            None => "sudo systemctl",
        };
        format!(
            "{systemctl} restart {}",
            quoted(Path::new(&self.service.name))
        )
    }
}

/// Returns whether systemd manages this machine.
pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

fn require_systemd() -> CommandResult<()> {
    if has_systemd() {
        return Ok(());
    }
    let hint = "let its init system run `cellfs mount DIR`, or add a line to /etc/fstab: cell DIR cellfs _netdev,nofail 0 0";
    Err(CommandError::failed("this machine does not run systemd").hint(hint))
}

/// Returns the output of a program, or why it has failed.
fn run_program(program: &mut Command) -> Result<String, String> {
    let done = program
        .stdin(Stdio::null())
        .output()
        .map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if done.status.success() {
        Ok(text(&done.stdout))
    } else {
        Err(text(&done.stderr))
    }
}

fn write_unit_file(path: &Path, text: &str) -> CommandResult<()> {
    let dir = path.parent().unwrap_or(path);
    let written =
        durable::create_dirs(dir).and_then(|()| durable::replace(path, text.as_bytes(), 0o644));
    written
        .map_err(|error| CommandError::failed(format!("cannot write {}: {error}", path.display())))
}

/// Returns the flags and variables of the running node that later starts need.
fn list_lasting_flags(start: &LastStart) -> CommandResult<BTreeMap<&'static str, Vec<String>>> {
    let mut flags = BTreeMap::new();
    for (name, setting) in start.list_lasting_settings() {
        if FOLDER_KEYS.contains(&name) {
            continue;
        }
        let key = SettingKey::find_storable(name)?;
        if key.is_secret() {
            print_note(format!(
                "Warning: --{name} is confidential, so the service does not get it. To store it: cellfs config set {name}=VALUE"
            ));
        } else {
            flags.insert(key.name, setting.values.clone());
        }
    }
    Ok(flags)
}

/// Returns the mounted folders with their present options.
pub(super) fn list_folders(mounts: &[MountStatus]) -> Vec<ServiceFolder> {
    let mut folders = Vec::new();
    for mount in mounts {
        // The node lists a folder for a while after a plain `umount`.
        if let Some(entry) = mount_table::folder_on(&mount.dir) {
            let mut options = entry.options;
            options.read_only |= mount.read_only;
            options.level = mount.level.unwrap_or_default();
            // Only a folder of root is open to other users without the option.
            options.allow_other &= !rustix::process::geteuid().is_root();
            folders.push(ServiceFolder {
                dir: mount.dir.clone(),
                volume: mount.volume.clone(),
                options,
            });
        }
    }
    folders
}

fn make_plan(
    status: &NodeStatus,
    start: &LastStart,
    service: &NodeService,
) -> CommandResult<ServicePlan> {
    let folders = list_folders(&status.mounts);
    let program = std::env::current_exe()?;
    let content_dir = status.content_disk.as_ref().map(|disk| disk.dir.clone());
    let working_dir = find_working_dir(start, &folders)?;
    let base = working_dir.as_deref().unwrap_or_else(|| Path::new("/"));
    let given = Vec::from_iter(start.list_named_paths().iter().map(|path| base.join(path)));
    let mut named_paths = Vec::from_iter(given.iter().map(|path| lexical(path)));
    // systemd does not follow a symbolic link to the disk that it leads to.
    let all = given.iter().chain([&status.state]).chain(&start.file);
    for path in all.chain(&content_dir) {
        let real = path.canonicalize().ok();
        named_paths.extend(real.filter(|real| *real != lexical(path)));
    }
    Ok(ServicePlan {
        program,
        is_for_user: service.user.is_some(),
        state: status.state.clone(),
        config: start.file.clone(),
        content_dir,
        named_paths,
        working_dir,
        folders,
    })
}

/// Returns the directory in which the service must start, so that the relative paths of its settings keep their meaning.
fn find_working_dir(
    start: &LastStart,
    folders: &[ServiceFolder],
) -> CommandResult<Option<PathBuf>> {
    let paths = start.list_named_paths();
    let Some(relative) = paths.iter().find(|path| path.is_relative()) else {
        return Ok(None);
    };
    let is_usable = |dir: &PathBuf| {
        dir.is_dir()
            && dir
                .to_str()
                .is_some_and(|text| !text.contains(char::is_control))
            && !folders.iter().any(|folder| dir.starts_with(&folder.dir))
    };
    if let Some(dir) = start.working_dir().filter(is_usable) {
        return Ok(Some(dir));
    }
    let what = format!(
        "the settings have the relative path {}, and the service cannot start in the directory that it refers to",
        quoted(relative)
    );
    Err(CommandError::failed(what).hint(
        "write the absolute path into the configuration file, restart the node, and repeat this command",
    ))
}

fn enable(args: &StateArgs) -> CommandResult<()> {
    let status = args.call(&StatusCommand)?;
    require_systemd()?;
    let state = args.dir();
    let start = LastStart::read_if_running(&state).ok_or_else(|| {
        let steps = super::restart::choose_method(&state).quoted_steps();
        CommandError::failed("the settings of the running node are unknown")
            .hint(format!("run {steps}, and repeat this command"))
    })?;
    let service = NodeService::of(&state)?;
    let plan = make_plan(&status, &start, &service)?;
    let flags = list_lasting_flags(&start)?;
    if let Some(file) = &start.file {
        refuse_overruled_flags(&flags, file)?;
    }

    StoredSettings::of(&state).change(&flags)?;
    service.install(&plan)?;
    service.control(&["enable", &service.name])?;

    let lingering = service.user.map_or(Ok(()), enable_lingering);
    let when = if lingering.is_ok() { "boot" } else { "login" };
    print_line(format!(
        "From the next {when} on, {} starts this node.",
        service.name
    ))?;
    for folder in &plan.folders {
        print_line(format!("It mounts {}.", folder.dir.display()))?;
    }
    if !flags.is_empty() {
        let names = Vec::from_iter(flags.keys().copied()).join(", ");
        print_line(format!("These settings are stored for it: {names}."))?;
    }
    print_note("Run this command again after you mount or unmount a folder.");
    lingering
}

/// Fails if the configuration file would take precedence over a flag once that is stored.
fn refuse_overruled_flags(flags: &BTreeMap<&str, Vec<String>>, file: &Path) -> CommandResult<()> {
    let table = read_table(file)?;
    let Some(key) = flags.keys().find(|key| table.contains_key(**key)) else {
        return Ok(());
    };
    let what = format!(
        "both a flag and {} set {key}, and the service would use the file's value",
        file.display()
    );
    Err(CommandError::failed(what)
        .hint("remove that line from the file, or start the node without the flag"))
}

/// Lets a user's services start without a login.
fn enable_lingering(user: u32) -> CommandResult<()> {
    let login = |words: &[&str]| {
        run_program(
            Command::new("loginctl")
                .arg("--no-ask-password")
                .args(words)
                .arg(user.to_string()),
        )
    };
    if login(&["show-user", "--value", "--property", "Linger"]).is_ok_and(|answer| answer == "yes")
    {
        return Ok(());
    }
    login(&["enable-linger"]).map(drop).map_err(|why| {
        CommandError::failed(format!(
            "the node will run only while this user is logged in: {why}"
        ))
        .hint(format!(
            "to start it at boot, only this remains: sudo loginctl enable-linger {user}"
        ))
    })
}

fn disable(state: &Path) -> CommandResult<()> {
    let service = NodeService::of(state)?;
    if !service.is_enabled() && !service.drop_in().exists() {
        return print_line("No service starts this node.");
    }
    require_systemd()?;
    service.control(&["disable", &service.name])?;

    // systemd could not stop a running service in order without its unit.
    if service.control(&["is-active", &service.name]).is_err() {
        remove_files(&service).map_err(|error| {
            CommandError::failed(format!(
                "cannot remove the files of {}: {error}",
                service.name
            ))
        })?;
        service.control(&["daemon-reload"])?;
    }
    print_line("The node no longer starts at boot. To stop it now: cellfs node stop")
}

fn remove_files(service: &NodeService) -> io::Result<()> {
    let drop_in = service.drop_in();
    if_present(fs::remove_file(&drop_in))?;
    let _may_have_other_files = drop_in.parent().map(fs::remove_dir);
    if service.has_generated_unit() {
        fs::remove_file(service.dir.join(&service.name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_active_line_of_cellfs_is_an_entry() {
        let table =
            "#cell /off cellfs defaults\n/dev/a /disk ext4 rw\ncell\t/a\\040b/ cellfs nofail 0 0\n";
        let found = ["/off", "/disk", "/a b"].map(|dir| has_fstab_entry(table, Path::new(dir)));
        assert_eq!(found, [false, false, true]);
    }
}
