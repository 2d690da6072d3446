//! Creates, lists and revokes the cell's named tokens.

use std::sync::Arc;

use super::named::{TokenRecord, format_secret, hash_secret, list_tokens, token_key};
use super::{TokenService, address, now_s, random_bytes};
use crate::base::access::AccessGrant;
use crate::base::id::VolumeName;
use crate::base::path::VolumePath;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{NewTokenRequest, TokenRequest, TokenResponse, TokenSummary};
use crate::model::record::git_tree;
use crate::network::peers::MemberInfo;
use crate::services::blocking::Blocking;

impl TokenService {
    pub(crate) async fn handle_token_request(
        self: &Arc<Self>,
        request: TokenRequest,
    ) -> CommandResult<TokenResponse> {
        match request {
            TokenRequest::Create(request) => self.create_token(request).await,
            TokenRequest::Revoke { name } => self.revoke_token(&name).await,
            TokenRequest::List => Ok(TokenResponse {
                tokens: self.summarize_tokens(None),
                ..TokenResponse::default()
            }),
        }
    }

    async fn create_token(
        self: &Arc<Self>,
        request: NewTokenRequest,
    ) -> CommandResult<TokenResponse> {
        let name = request.name;
        AccessGrant::check_name(&name).map_err(CommandError::usage)?;
        let secret = format_secret(&random_bytes().map_err(CommandError::failed)?);
        let volume = request
            .volume
            .unwrap_or_else(|| self.options.volume.clone());
        let volume = (!request.all_volumes).then_some(volume);
        let created = now_s();
        let record = TokenRecord {
            hash: hash_secret(&secret),
            rights: request.rights,
            volume: volume.clone(),
            path: request.path.as_bytes().to_vec(),
            created,
            expires: request
                .expires_s
                .map(|s| created.saturating_add_unsigned(s)),
        };
        let taken = CommandError::failed(format!("there is a token {name} already")).hint(format!(
            "choose another name, or run: cellfs token revoke {name}"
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

    async fn revoke_token(&self, name: &str) -> CommandResult<TokenResponse> {
        self.members.require_writer()?;
        let mut tokens = self.summarize_tokens(Some(name));
        // The message does not repeat the argument, which may be a secret given by mistake.
        let token = tokens.first_mut().ok_or_else(|| {
            CommandError::failed("this node knows no token with that name")
                .hint("cellfs token list")
        })?;
        token.state = "revoked".to_owned();
        let unconfirmed = self.settings.set(&token_key(name), None).await?;
        Ok(self.report_token_change(tokens, unconfirmed))
    }

    fn report_token_change(
        &self,
        tokens: Vec<TokenSummary>,
        unconfirmed: Vec<MemberInfo>,
    ) -> TokenResponse {
        let mut response = TokenResponse {
            tokens,
            ..TokenResponse::default()
        };
        for member in unconfirmed {
            match self.members.predates_settings(member.node) {
                true => response.outdated.push(member.name),
                false => response.unreached.push(member.name),
            }
        }
        response
    }

    /// Describes all tokens, or the token with the given name.
    fn summarize_tokens(&self, name: Option<&str>) -> Vec<TokenSummary> {
        let settings = self.settings.current();
        let selected = list_tokens(&settings).filter(|t| name.is_none_or(|n| n == t.grant.name));
        let summaries = selected.map(|token| TokenSummary {
            state: match () {
                () if !self.is_trusted_creator(token.creator) => "void",
                () if token.record.is_expired(now_s()) => "expired",
                () => "valid",
            }
            .to_owned(),
            name: token.grant.name,
            rights: token.grant.rights,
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
            found.is_some()
        })
    }

    pub(crate) fn url(
        &self,
        volume: &VolumeName,
        write: bool,
        host: Option<&str>,
    ) -> CommandResult<String> {
        let token = if write {
            &self.secrets.write
        } else {
            &self.secrets.read
        };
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
        Ok(format!("{scheme}://cell:{token}@{at}/{volume}.git"))
    }
}
