//! Declares and serves `cellfs token` and `url`.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::access::{AccessGrant, AccessRights, TokenTerms};
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_model::record::git_tree;
use cellfs_network::peers::MemberInfo;
use serde::{Deserialize, Serialize};

use super::bindings::TargetPresence;
use super::named::{
    NamedToken, TokenHash, TokenRecord, format_secret, hash_secret, list_tokens, token_key,
};
use super::own::OwnToken;
use super::reach::ReachCommand;
use super::{TokenService, address, allowance, now_s, random_bytes};
use crate::blocking::Blocking;

/// The parameters of a git URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UrlCommand {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// Whether the token allows pushing.
    pub write: bool,
    /// The host, with an optional port. Chosen by the node if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}
command!(UrlCommand, "url" => String);

/// The parameters of a new token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewTokenCommand {
    /// The token's name.
    pub name: String,
    /// What the token may do.
    pub rights: AccessRights,
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// Whether the token is valid for every volume instead.
    pub all_volumes: bool,
    /// The file or directory that confines the token.
    pub path: VolumePath,
    /// The lifetime in seconds, or `None` for no limit.
    pub expires_s: Option<u64>,
    /// Whether the token shows only the present. By default, a token with a path does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub present_only: Option<bool>,
}
command!(NewTokenCommand, "token create" => TokenResponse);

cellfs_base::state_enum! {
    /// Whether the nodes accept a token.
    pub enum TokenState {
        /// The nodes accept the token.
        Valid = "valid",
        /// The lifetime of the token is over.
        Expired = "expired",
        /// The command has just revoked the token.
        Revoked = "revoked",
        /// The token's creator was forgotten, or its volume was removed.
        Void = "void",
        /// The target of the link was deleted or moved away.
        Ended = "ended",
    }
}

/// A token without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSummary {
    /// The token's name.
    pub name: String,
    /// What the token may do.
    pub rights: AccessRights,
    /// The volume. Null for all volumes.
    pub volume: Option<VolumeName>,
    /// The current name of the volume.
    pub volume_name: Option<VolumeName>,
    /// The file or directory that confines the token. Empty for the whole volume.
    pub path: VolumePath,
    /// The Unix time of the creation.
    pub created: i64,
    /// The Unix time of the expiry, if any.
    pub expires: Option<i64>,
    /// The id of the node that created the token.
    pub node: String,
    /// Whether the nodes accept the token.
    pub state: TokenState,
    /// The further terms.
    #[serde(flatten, default)]
    pub terms: Option<TokenTerms>,
    /// The bytes that a link with uploads has taken, as far as this node knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uploaded_bytes: Option<u64>,
}

/// The answer to a command of `cellfs token`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenResponse {
    /// All tokens, or the created or revoked token.
    pub tokens: Vec<TokenSummary>,
    /// The node's own tokens, or the one that has replaced a revoked one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_tokens: Vec<TokenSummary>,
    /// The secret of a new token.
    pub secret: Option<String>,
    /// The names of the members that get the change when they reconnect.
    pub unreached: Vec<String>,
    /// Whether the volume or path of a new token does not exist yet.
    pub is_scope_missing: bool,
}

/// Lists the tokens.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListTokensCommand;
command!(ListTokensCommand, "token list" => TokenResponse);

/// Revokes a token.
#[derive(Debug, Serialize, Deserialize)]
pub struct RevokeTokenCommand {
    /// The token's name.
    pub name: String,
}
command!(RevokeTokenCommand, "token revoke" => TokenResponse);

impl TokenService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        self.serve_key_commands(table);
        self.serve_link_commands(table);
        table.add(self, |this, ReachCommand { host }| async move {
            this.judge_reach(host.as_deref())
        });
        table.add(self, |this, command: NewTokenCommand| async move {
            let terms = TokenTerms {
                present_only: command
                    .present_only
                    .unwrap_or_else(|| !command.path.is_root()),
                ..TokenTerms::default()
            };
            let secret = format_secret(&random_bytes()?);
            this.create_token(command, terms, secret, None).await
        });
        table.add(self, |this, RevokeTokenCommand { name }| async move {
            this.revoke_token(&name).await
        });
        table.add(self, |this, ListTokensCommand| async move {
            Ok(TokenResponse {
                tokens: this.blocking(|this| this.summarize_with_targets()).await?,
                own_tokens: OwnToken::ALL.map(|own| this.summarize_own(own)).into(),
                ..TokenResponse::default()
            })
        });
        table.add(self, |this, command: UrlCommand| async move {
            if command.write {
                this.members.require_writer()?;
            }
            let volume = command.volume.unwrap_or_else(|| this.volumes.default_id());
            let own = if command.write {
                OwnToken::Write
            } else {
                OwnToken::Read
            };
            this.url_with_token(&volume, own, command.host.as_deref())
        });
    }

    pub(super) async fn create_token(
        self: &Arc<Self>,
        request: NewTokenCommand,
        terms: TokenTerms,
        secret: String,
        password: Option<TokenHash>,
    ) -> CommandResult<TokenResponse> {
        let name = request.name;
        AccessGrant::check_name(&name).map_err(CommandError::usage)?;
        let volume = request.volume.unwrap_or_else(|| self.volumes.default_id());
        let volume = (!request.all_volumes).then_some(volume);
        let created = now_s();
        let record = TokenRecord {
            hash: hash_secret(&secret),
            rights: request.rights,
            terms,
            password,
            volume: volume.clone(),
            path: request.path.as_bytes().to_vec(),
            created,
            expires: request
                .expires_s
                .map(|s| created.saturating_add_unsigned(s)),
        };
        let taken = CommandError::failed(format!("there is a token {name} already")).hint(format!(
            "choose another name, or run: cellfs token remove {name}"
        ));
        let insert = move |old: Option<&[u8]>| match old.map(TokenRecord::decode) {
            None => Ok(Some(record.encode())),
            Some(Some(old)) if old.is_expired(created) => Ok(Some(record.encode())),
            Some(_) => Err(taken),
        };
        let unconfirmed = self.settings.update(&token_key(&name), insert).await?;
        let is_missing =
            move |this: &Arc<Self>| Ok(volume.is_some_and(|v| !this.has_path(&v, &request.path)));
        Ok(TokenResponse {
            secret: Some(secret),
            is_scope_missing: self.blocking(is_missing).await?,
            ..self.report_token_change(self.summarize_tokens(Some(&name)), unconfirmed)
        })
    }

    fn summarize_own(&self, token: OwnToken) -> TokenSummary {
        TokenSummary {
            name: token.name().to_owned(),
            rights: self.rights_of(token),
            volume: None,
            volume_name: None,
            path: VolumePath::default(),
            created: self.secrets.own.created(),
            expires: None,
            node: self.members.id().to_string(),
            state: TokenState::Valid,
            terms: Some(TokenTerms::default()),
            uploaded_bytes: None,
        }
    }

    /// Replaces one of the node's own tokens. Every member may do that, because no other node accepts them.
    async fn replace_own(self: &Arc<Self>, token: OwnToken) -> CommandResult<TokenResponse> {
        let revoked = TokenSummary {
            state: TokenState::Revoked,
            ..self.summarize_own(token)
        };
        self.volumes.make_room().await?;
        self.blocking(move |this| Ok(this.secrets.own.replace(token)?))
            .await?;
        Ok(TokenResponse {
            tokens: vec![revoked],
            own_tokens: vec![self.summarize_own(token)],
            ..TokenResponse::default()
        })
    }

    async fn revoke_token(self: &Arc<Self>, name: &str) -> CommandResult<TokenResponse> {
        if let Some(own) = OwnToken::ALL.into_iter().find(|own| own.name() == name) {
            return self.replace_own(own).await;
        }
        self.members.require_administrator()?;
        let mut tokens = self.summarize_tokens(Some(name));
        // The message does not repeat the argument, which may be a secret given by mistake.
        let token = tokens.first_mut().ok_or_else(|| {
            CommandError::failed("this node knows no token with that name")
                .hint("cellfs token list")
        })?;
        token.state = TokenState::Revoked;
        self.volumes.make_room().await?;
        let unconfirmed = self.settings.set(&token_key(name), None).await?;
        Ok(self.report_token_change(tokens, unconfirmed))
    }

    fn report_token_change(
        &self,
        tokens: Vec<TokenSummary>,
        unconfirmed: Vec<MemberInfo>,
    ) -> TokenResponse {
        TokenResponse {
            tokens,
            unreached: unconfirmed.into_iter().map(|member| member.name).collect(),
            ..TokenResponse::default()
        }
    }

    /// Returns the state of a token, as far as the settings show it.
    pub(super) fn state_of(&self, token: &NamedToken) -> TokenState {
        if !self.is_trusted_creator(token.creator) || self.is_of_removed_volume(&token.grant) {
            TokenState::Void
        } else if token.record.is_expired(now_s()) {
            TokenState::Expired
        } else if token.binding.has_ended {
            TokenState::Ended
        } else {
            TokenState::Valid
        }
    }

    /// Describes all tokens. A link whose target is gone has ended before the settings say so. Blocking.
    fn summarize_with_targets(&self) -> CommandResult<Vec<TokenSummary>> {
        let mut ended = HashSet::new();
        for link in self.list_open_links() {
            if link.binding.target.is_some() && self.look_for_target(&link)? == TargetPresence::Gone
            {
                ended.insert(link.grant.name);
            }
        }
        let mut tokens = self.summarize_tokens(None);
        for token in tokens
            .iter_mut()
            .filter(|token| ended.contains(&token.name))
        {
            token.state = TokenState::Ended;
        }
        Ok(tokens)
    }

    /// Describes all tokens, or the token with the given name.
    pub fn summarize_tokens(&self, name: Option<&str>) -> Vec<TokenSummary> {
        let settings = self.settings.current();
        let selected = list_tokens(&settings).filter(|t| name.is_none_or(|n| n == t.grant.name));
        let summaries =
            selected.map(|token| TokenSummary {
                state: self.state_of(&token),
                uploaded_bytes: token.record.terms.upload_bytes.map(|_| {
                    allowance::count_used(&settings, &token.grant.name, &token.record.hash)
                }),
                terms: Some(token.record.terms),
                name: token.grant.name,
                rights: token.grant.rights,
                volume_name: token
                    .grant
                    .volume
                    .as_ref()
                    .map(|id| self.volumes.name_of(id)),
                volume: token.grant.volume,
                path: token.grant.path,
                created: token.record.created,
                expires: token.record.expires,
                node: token.creator.to_string(),
            });
        summaries.collect()
    }

    /// Whether the volume exists and has committed content at `path`. Blocking.
    fn has_path(&self, volume: &VolumeName, path: &VolumePath) -> bool {
        self.volumes.get(volume).is_some_and(|volume| {
            let view = volume.view();
            let child = |tree, name: &[u8]| git_tree::find(&*view.stage, &tree, name).ok()?;
            let mut names = path.names().into_iter();
            let found = names.try_fold(view.tree, |tree, name| {
                Some(child(tree, name.as_bytes())?.id)
            });
            // An empty directory is in no git tree.
            found.is_some() || volume.ordered.has_directory(path).unwrap_or(false)
        })
    }

    /// Returns the URL with which git clients can read a volume.
    pub fn read_url(&self, volume: &VolumeName, host: Option<&str>) -> CommandResult<String> {
        self.url_with_token(volume, OwnToken::Read, host)
    }

    fn url_with_token(
        &self,
        volume: &VolumeName,
        own: OwnToken,
        host: Option<&str>,
    ) -> CommandResult<String> {
        // The token must be for the volume that the gateways find under the name in the address.
        let name = self.volumes.name_of(volume);
        let id = self.volumes.live_id_of(name.clone());
        let token = self.secrets.own.secret_for(own, &id);
        let credentials = format!("cell:{token}");
        let base = match (host, &self.options.proxy.public_url) {
            (None, Some(public)) => public.with_credentials(&credentials),
            // git refuses a self-signed certificate, and needs none on this machine.
            (None, None) if self.is_self_signed() && self.serves_loopback() => {
                format!(
                    "http://{credentials}@{}",
                    address::authority(self.options.listen, false, &[])
                )
            }
            _ => self
                .base_url(host)?
                .replacen("://", &format!("://{credentials}@"), 1),
        };
        Ok(format!("{base}/{name}.git"))
    }

    /// Returns the start of the URLs that reach this node, without a slash at the end.
    pub fn base_url(&self, host: Option<&str>) -> CommandResult<String> {
        if let (None, Some(public)) = (host, &self.options.proxy.public_url) {
            return Ok(public.to_string());
        }
        let scheme = if self.options.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let listen = self.options.listen;
        let at = match host {
            Some(host) => address::parse_host(host, listen.port())?,
            None => {
                let open = self.options.tls.is_some() || self.options.plain_http;
                let own = self.members.peers().map(|p| p.node_info().addresses);
                address::authority(listen, open, &own.unwrap_or_default())
            }
        };
        Ok(format!("{scheme}://{at}"))
    }
}
