//! Declares and serves `cellfs share`. A link is a token for one file or directory that shows only the present.

use std::sync::Arc;

use cellfs_base::access::{AccessRights, TokenTerms};
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::secret_text::SecretText;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_volume::fs::by_path::{PathReader, PathVisibility};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, Serialize};

use super::bindings::{self, LinkFinding, TargetPresence};
use super::commands::{NewTokenCommand, TokenResponse};
use super::named::{format_secret, hash_secret};
use super::passwords::{PASSWORD_BYTES_MAX, hash_password};
use super::reach::LinkReach;
use super::{TokenService, random_bytes};
use crate::blocking::Blocking;
use crate::volumes::commands::PathRequest;
use crate::volumes::local_paths::local_ancestor;

/// The start of the path of every link. The secret follows.
pub const LINK_PREFIX: &str = "/-/link/";

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// Makes a link to a file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShareCommand {
    /// The file or directory.
    pub target: PathRequest,
    /// The name of the token. Chosen by the node if absent.
    pub name: Option<String>,
    /// The lifetime in seconds, or `None` for no limit.
    pub expires_s: Option<u64>,
    /// The bytes that the guest may add to a directory.
    pub upload_bytes: Option<u64>,
    /// Whether the link shows nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub upload_only: bool,
    /// The password that a guest needs besides the link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<SecretText>,
    /// The host in the link, with an optional port. Chosen by the node if absent.
    pub host: Option<String>,
}
command!(ShareCommand, "share" => SharedLink);

/// The answer to [`ShareCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLink {
    /// The link, which contains the token's secret.
    pub url: String,
    /// Whether the link leads to a directory.
    pub is_directory: bool,
    /// Who can open the link.
    pub reach: LinkReach,
    /// The new token.
    pub created: TokenResponse,
}

/// Asks which links concern a path.
#[derive(Debug, Serialize, Deserialize)]
pub struct FindLinksCommand(pub PathRequest);
command!(FindLinksCommand, "share find" => PathLinks);

/// The answer to [`FindLinksCommand`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathLinks {
    /// The links through which guests can read the path, or add files to it.
    pub links: Vec<PathLink>,
    /// The links to entries below the path.
    pub links_below: Vec<PathLink>,
}

/// A link that works.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathLink {
    /// The name of its token.
    pub name: String,
    /// Its target.
    pub path: VolumePath,
    /// Whether it shows nothing.
    pub upload_only: bool,
}

impl TokenService {
    pub(super) fn serve_link_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(
            self,
            |this, command| async move { this.share(command).await },
        );
        table.add(self, |this, FindLinksCommand(of)| async move {
            this.blocking(move |this| this.find_links(of)).await
        });
    }

    /// Blocking.
    fn find_links(&self, of: PathRequest) -> CommandResult<PathLinks> {
        let volume = self.volumes.require(of.volume)?;
        let mut found = PathLinks::default();
        for link in self.list_open_links() {
            let grant = &link.grant;
            let is_below = grant.path != of.path && grant.path.starts_with(&of.path);
            let is_related =
                grant.covers(volume.name(), if is_below { &grant.path } else { &of.path });
            if !is_related || self.look_for_target(&link)? == TargetPresence::Gone {
                continue;
            }
            let summary = PathLink {
                name: grant.name.clone(),
                path: grant.path.clone(),
                upload_only: grant.terms.upload_only,
            };
            if is_below {
                found.links_below.push(summary);
                continue;
            }
            let history = self.volumes.history(&volume);
            let shown = PathReader::open(&volume, history, &of.path, None, PathVisibility::Clone)
                .and_then(|reader| {
                    reader
                        .with_present_below(grant.depth_of_present())
                        .find(&of.path)
                });
            let is_reached = !summary.upload_only || grant.path == of.path;
            if is_reached && shown.map_err(CommandError::failed)?.is_some() {
                found.links.push(summary);
            }
        }
        Ok(found)
    }

    async fn share(self: &Arc<Self>, command: ShareCommand) -> CommandResult<SharedLink> {
        self.members.require_administrator().map_err(|refusal| {
            let what = format!(
                "this node may not create tokens, and a link is one: {}",
                refusal.what
            );
            CommandError::new(refusal.code, what)
                .hint("run `cellfs share` on a node with the role admin")
        })?;
        let base = self.base_url(command.host.as_deref())?;
        let reach = self.judge_reach(command.host.as_deref())?;
        let PathRequest { volume, path } = command.target;
        let volume = self.volumes.require_received(volume)?.name().clone();
        let (is_directory, finding) = {
            let volume = volume.clone();
            let path = path.clone();
            self.blocking(move |this| this.check_shareable(volume, &path))
                .await?
        };
        if command.upload_bytes.is_some() && !is_directory {
            let what = format!("/{path} is a file, and only a directory takes uploads");
            return Err(CommandError::usage(what).hint("share a directory, or leave out --upload"));
        }

        check_terms(
            command.upload_only,
            command.upload_bytes,
            command.password.as_ref(),
        )?;

        // A browser or `curl -O` takes the file's name from the address, and `curl -T` needs the slash.
        let last = path.names().pop().filter(|_| !is_directory);
        let file_name = last.map(|name| percent_encode(name.as_bytes(), ESCAPED).to_string());
        // A random name cannot meet that of a link which another node makes at the same time.
        let random = data_encoding::BASE32_NOPAD.encode(&random_bytes::<5>()?);
        let token = NewTokenCommand {
            name: command
                .name
                .unwrap_or_else(|| format!("link-{}", random.to_ascii_lowercase())),
            rights: AccessRights::Read,
            volume: Some(volume),
            all_volumes: false,
            path,
            expires_s: command.expires_s,
            present_only: Some(true),
        };
        let terms = TokenTerms {
            present_only: true,
            link: true,
            upload_bytes: command.upload_bytes,
            upload_only: command.upload_only,
            has_password: command.password.is_some(),
        };
        let new_secret = format_secret(&random_bytes()?);
        let password = command
            .password
            .map(|password| hash_password(&new_secret, &password.0));
        // The target comes first, so that no node has the link without it.
        self.store_finding(&hash_secret(&new_secret), &finding)
            .await?;
        let created = self
            .create_token(token, terms, new_secret, password)
            .await?;
        let secret = created.secret.as_deref().unwrap_or_default();
        Ok(SharedLink {
            url: format!(
                "{base}{LINK_PREFIX}{secret}/{}",
                file_name.unwrap_or_default()
            ),
            is_directory,
            reach,
            created,
        })
    }

    /// Fails unless a link would show the path. Returns whether the path is a directory, and the link's target. Blocking.
    fn check_shareable(
        &self,
        volume: VolumeName,
        path: &VolumePath,
    ) -> CommandResult<(bool, LinkFinding)> {
        let volume = self.volumes.require(Some(volume))?;
        if let Some(local) = local_ancestor(&volume, path)? {
            let what = format!(
                "/{local} is local: `.cellfsignore` keeps it on this machine, so no link can show it"
            );
            return Err(CommandError::failed(what)
                .hint("copy it to a path that is not ignored, and share the copy"));
        }

        let find = |visibility| {
            let reader = PathReader::open(
                &volume,
                self.volumes.history(&volume),
                path,
                None,
                visibility,
            )?;
            let entry = reader.find(path)?;
            entry.map(|entry| reader.describe(&entry)).transpose()
        };
        let entry = find(PathVisibility::Folder).map_err(CommandError::failed)?;
        let finding = bindings::find_target(&volume, &volume.view(), path)?;
        let Some((entry, finding)) = entry.zip(finding) else {
            return Err(CommandError::failed(format!("there is no /{path}"))
                .hint("name a file or directory in a mounted folder"));
        };
        if find(PathVisibility::Clone)
            .map_err(CommandError::failed)?
            .is_none()
        {
            let what = format!(
                "/{path} is ignored by `.gitignore` or lies in a trash, and a link shows no such files"
            );
            return Err(CommandError::failed(what)
                .hint("copy it to a path that is not ignored, and share the copy"));
        }
        match &*entry.kind {
            "directory" => Ok((true, finding)),
            "file" => Ok((false, finding)),
            "link" => Err(CommandError::failed(format!(
                "/{path} is a symbolic link, which a guest cannot follow"
            ))
            .hint("share the file or directory that it points to")),
            other => Err(CommandError::failed(format!(
                "/{path} is a {other}, which has no content"
            ))),
        }
    }
}

fn check_terms(
    upload_only: bool,
    upload_bytes: Option<u64>,
    password: Option<&SecretText>,
) -> CommandResult<()> {
    if upload_only && upload_bytes.is_none() {
        return Err(
            CommandError::usage("a link that shows nothing must take uploads")
                .hint("choose how much the guests may add, such as --upload 500M"),
        );
    }
    // HTTP carries no control characters in a password.
    let is_usable = |SecretText(password): &SecretText| {
        (1..=PASSWORD_BYTES_MAX).contains(&password.len()) && !password.contains(char::is_control)
    };
    if !password.is_none_or(is_usable) {
        return Err(CommandError::usage(format!(
            "a password has 1 to {PASSWORD_BYTES_MAX} bytes, and no control characters"
        )));
    }
    Ok(())
}
