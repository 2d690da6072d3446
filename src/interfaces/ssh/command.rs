//! Parses the command line of a session. No shell sees the line. Pure.

use cellfs_base::id::VolumeName;

/// A service of git.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SshGitService {
    Fetch,
    Push,
    Archive,
}

/// What a session can run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SshCommand {
    Git(SshGitService, VolumeName),
    LfsTransfer { volume: VolumeName, is_upload: bool },
    Sftp,
}

/// The command line that stands for the subsystem `sftp`, as it does for OpenSSH's forced commands.
pub(super) const SFTP_COMMAND: &str = "internal-sftp";

/// Accepts `NAME`, `/NAME` and `~/NAME`, each also quoted and with `.git`.
fn parse_volume(path: &str) -> Result<VolumeName, String> {
    let name = path.trim_matches(['\'', '"']);
    let name = name
        .trim_start_matches('/')
        .trim_start_matches("~/")
        .trim_matches('/');
    let parsed = name.strip_suffix(".git").unwrap_or(name).parse();
    parsed.map_err(|_| {
        format!(
            "{name:.120?} is no volume's name, which has only letters, digits, '.', '_' and '-'"
        )
    })
}

impl SshCommand {
    /// The error completes the sentence "you are NAME, but".
    pub(super) fn parse(line: &str) -> Result<Self, String> {
        let line = line.trim();
        let line = line
            .strip_prefix("git ")
            .map_or_else(|| line.to_owned(), |rest| format!("git-{rest}"));
        let (program, rest) = line.split_once(' ').unwrap_or((&line, ""));
        let git = |service| Ok(Self::Git(service, parse_volume(rest.trim())?));
        match (
            program.rsplit('/').next().unwrap_or_default(),
            rest.rsplit_once(' '),
        ) {
            ("git-upload-pack", _) => git(SshGitService::Fetch),
            ("git-receive-pack", _) => git(SshGitService::Push),
            ("git-upload-archive", _) => git(SshGitService::Archive),
            ("git-lfs-transfer", Some((path, operation @ ("upload" | "download")))) => {
                let volume = parse_volume(path)?;
                let is_upload = operation == "upload";
                Ok(Self::LfsTransfer { volume, is_upload })
            }
            (SFTP_COMMAND | "sftp-server", _) => Ok(Self::Sftp),
            ("git-lfs-authenticate", _) => Err(
                "git-lfs has not started a transfer over SSH. Either it is older than 3.0, or its \
                     shared connection has failed; then try: git config lfs.ssh.automultiplex false"
                    .into(),
            ),
            ("scp", _) => {
                Err("scp must use SFTP: leave out -O, or add -s before OpenSSH 9.0".into())
            }
            _ => Err("a cellfs node has no shell. It serves git and SFTP".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spellings_of_clients_name_one_volume() {
        let fetch = || SshCommand::Git(SshGitService::Fetch, "my-data".parse().unwrap());
        for path in [
            "'my-data'",
            "'/my-data.git/'",
            "'~/my-data.git'",
            "'/~/my-data'",
            "my-data",
        ] {
            assert_eq!(
                SshCommand::parse(&format!("git-upload-pack {path}")),
                Ok(fetch())
            );
        }
        assert_eq!(SshCommand::parse("git upload-pack 'my-data'"), Ok(fetch()));
        assert_eq!(
            SshCommand::parse("/usr/lib/openssh/sftp-server -l INFO"),
            Ok(SshCommand::Sftp)
        );
    }

    #[test]
    fn nothing_else_runs() {
        for line in [
            "",
            "sh",
            "git-upload-pack",
            "git-upload-pack '../x'",
            "git-upload-pack 'a/b'",
            "git-upload-pack '--help'",
            "git-upload-pack 'a'; id",
            "git-lfs-transfer a remove",
        ] {
            assert!(SshCommand::parse(line).is_err(), "{line}");
        }
    }
}
