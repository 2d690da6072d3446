//! Asks an ssh server for the address and a token of its git-lfs API, with `git-lfs-authenticate`.
//!
//! Invariant: the token travels only through a pipe. Dropping the future kills ssh.

use std::process::Stdio;
use std::time::Duration;

use cellfs_base::process_group::OwnedProcessGroup;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::client::{LfsDirection, excerpt};
use super::endpoint::LfsLink;
use super::gaps::{ContentGap, LfsFailure};
use crate::address::SshTarget;

const TIMEOUT: Duration = Duration::from_secs(60);
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// The exit code of ssh's own failures. Any other code comes from the server's command.
const SSH_FAILED: i32 = 255;

/// Returns the arguments of ssh.
fn arguments(target: &SshTarget, direction: LfsDirection) -> Vec<String> {
    // Some servers split the command at spaces and know no quotes.
    let is_plain = |c: char| c.is_alphanumeric() || "/._~+=,-%".contains(c);
    let path = if target.path.chars().all(is_plain) {
        target.path.clone()
    } else {
        format!("'{}'", target.path.replace('\'', r"'\''"))
    };
    let mut words = vec![
        "-oBatchMode=yes".to_owned(),
        "-oConnectTimeout=30".to_owned(),
    ];
    words.extend(target.port.map(|port| format!("-p{port}")));
    words.extend([
        target.destination.clone(),
        format!("git-lfs-authenticate {path} {}", direction.name()),
    ]);
    words
}

pub(super) async fn authenticate(
    target: &SshTarget,
    direction: LfsDirection,
) -> Result<LfsLink, LfsFailure> {
    let failed = |error| LfsFailure::stop_round(format!("cannot run ssh: {error}"));
    let mut command = std::process::Command::new("ssh");
    let inherited = ["PATH", "SSH_AUTH_SOCK"].map(|name| Some((name, std::env::var_os(name)?)));
    command
        .env_clear()
        .envs(inherited.into_iter().flatten())
        .args(arguments(target, direction))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let group = OwnedProcessGroup::new().map_err(failed)?;
    group.adopt(&mut command);
    let mut child = tokio::process::Command::from(command)
        .spawn()
        .map_err(failed)?;
    let output = read(child.stdout.take());
    let errors = read(child.stderr.take());
    let finished = async { tokio::try_join!(output, errors, child.wait()) };
    let finished = tokio::time::timeout(TIMEOUT, finished).await;
    let finished = finished.map_err(|_| LfsFailure::stop_round("ssh does not answer"))?;
    let (output, errors, status) = finished.map_err(failed)?;
    let why = excerpt(&String::from_utf8_lossy(&errors));
    if status.code().is_none_or(|code| code == SSH_FAILED) {
        return Err(LfsFailure::stop_round(why));
    }
    let link = serde_json::from_slice(&output)
        .ok()
        .filter(|_| status.success());
    link.ok_or_else(|| ContentGap::NoService(format!("git-lfs-authenticate fails: {why}")).into())
}

async fn read(pipe: Option<impl AsyncRead + Unpin>) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::MirrorAddress;

    #[test]
    fn the_command_names_the_path_that_git_names() {
        for (url, expected) in [
            ("git@h:a/b.git", "git@h git-lfs-authenticate a/b.git"),
            ("git@[::1]:bücher", "git@::1 git-lfs-authenticate bücher"),
            ("ssh://h/~me/a", "h git-lfs-authenticate ~me/a"),
            (
                "ssh://me%40corp@[::1]:2222/it%27s%20a",
                r"-p2222 me@corp@::1 git-lfs-authenticate '/it'\''s a'",
            ),
        ] {
            let target = MirrorAddress::parse(url).unwrap().ssh_target().unwrap();
            let words = arguments(&target, LfsDirection::Upload);
            assert_eq!(words[2..].join(" "), format!("{expected} upload"));
        }
    }
}
