//! Mount options in the syntax of `mount -o` and `/etc/fstab`.

use serde::{Deserialize, Serialize};

use crate::consistency::ConsistencyLevel;

/// The options of a mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountOptions {
    /// Refuse writes.
    pub read_only: bool,
    /// Forbid executing programs from the mount.
    pub no_exec: bool,
    /// Do not update file access times.
    pub no_atime: bool,
    /// Do not update directory access times.
    pub no_dir_atime: bool,
    /// As if every file were opened with `O_SYNC`.
    pub sync: bool,
    /// Every change of a directory is on disk when the call returns.
    pub dir_sync: bool,
    /// Do not follow symbolic links in the mount.
    pub no_sym_follow: bool,
    /// Allow access by other users. Always enabled for mounts made by root.
    pub allow_other: bool,
    /// The nodes that `fsync` waits for.
    pub level: ConsistencyLevel,
}

/// fstab options meant for `mount` or the init system. Accepted and ignored.
const FSTAB_ONLY_OPTIONS: &[&str] = &[
    "defaults", "auto", "noauto", "user", "nouser", "users", "owner", "group", "nofail", "_netdev",
    "comment", "remount", "user_id", "group_id", "silent", "loud",
];

/// Options accepted without effect because the behaviour is fixed.
const NO_OP_OPTIONS: &[&str] = &[
    "nosuid",
    "nodev",
    "default_permissions",
    "relatime",
    "norelatime",
    "strictatime",
    "nostrictatime",
    "lazytime",
    "nolazytime",
    "noiversion",
    "nomand",
];

impl MountOptions {
    /// Applies an option such as `noexec` or `_netdev`. Later options override earlier options.
    /// Returns `false` for an unknown option.
    ///
    /// # Errors
    /// Returns the reason if the option is known but unsupported.
    pub fn set(&mut self, word: &str) -> Result<bool, String> {
        if let Some(level) = word.strip_prefix("level=") {
            self.level = ConsistencyLevel::parse_for_folder(level)?;
            return Ok(true);
        }
        match word {
            "ro" => self.read_only = true,
            "rw" => self.read_only = false,
            "noexec" => self.no_exec = true,
            "exec" => self.no_exec = false,
            "noatime" => self.no_atime = true,
            "atime" => self.no_atime = false,
            "nodiratime" => self.no_dir_atime = true,
            "diratime" => self.no_dir_atime = false,
            "sync" => self.sync = true,
            "async" => self.sync = false,
            "dirsync" => self.dir_sync = true,
            "nosymfollow" => self.no_sym_follow = true,
            "symfollow" => self.no_sym_follow = false,
            "allow_other" => self.allow_other = true,
            "suid" | "dev" => {
                return Err(format!(
                    "{word} is not supported: other nodes write to the folder, so the mount is \
                     always no{word}"
                ));
            }
            _ if NO_OP_OPTIONS.contains(&word) => {}
            _ => {
                let key = word.split('=').next().unwrap_or(word);
                let extension = key.starts_with("x-") || key.starts_with("X-");
                return Ok(extension || FSTAB_ONLY_OPTIONS.contains(&key));
            }
        }
        Ok(true)
    }

    /// Returns the options as a list for `mount -o`.
    #[must_use]
    pub fn to_list(self) -> String {
        let all = [
            ("ro", self.read_only),
            ("rw", !self.read_only),
            ("noexec", self.no_exec),
            ("noatime", self.no_atime),
            ("nodiratime", self.no_dir_atime),
            ("sync", self.sync),
            ("dirsync", self.dir_sync),
            ("nosymfollow", self.no_sym_follow),
            ("allow_other", self.allow_other),
        ];
        let mut words = Vec::from_iter(
            all.into_iter()
                .filter(|(_, is_set)| *is_set)
                .map(|(word, _)| word.to_owned()),
        );
        if self.level != ConsistencyLevel::default() {
            words.push(format!("level={}", self.level));
        }
        words.join(",")
    }

    /// Returns the options among these that protect data or users and that `mounted` lacks.
    #[must_use]
    pub fn safeguards_missing_from(self, mounted: Self) -> Vec<&'static str> {
        let all = [
            ("ro", self.read_only, mounted.read_only),
            ("noexec", self.no_exec, mounted.no_exec),
            ("nosymfollow", self.no_sym_follow, mounted.no_sym_follow),
            ("sync", self.sync, mounted.sync),
            ("dirsync", self.dir_sync, mounted.dir_sync),
        ];
        let missing = all.into_iter().filter(|(_, wanted, has)| *wanted && !has);
        missing.map(|(word, ..)| word).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_options_parse_and_the_last_wins() {
        let mut o = MountOptions::default();
        let words =
            "defaults,_netdev,x-systemd.requires=a.service,comment=b,noexec,noatime,ro,exec,rw";
        for word in words.split(',') {
            assert_eq!(o.set(word), Ok(true), "{word}");
        }
        let wanted = MountOptions {
            no_atime: true,
            ..MountOptions::default()
        };
        assert_eq!(o, wanted);
        assert_eq!(o.set("noexce"), Ok(false));
        assert!(o.set("suid").is_err_and(|why| why.contains("nosuid")));
    }
}
