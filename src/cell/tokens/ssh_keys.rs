//! The SSH keys of tokens, stored in the settings under `ssh-key/FINGERPRINT`, and their commands.
//!
//! Invariants: a key names its token by the hash of the secret, so a new token with a revoked one's name
//! revives no key. A key from the node's own settings counts only while the cell has no entry for it.

use std::sync::Arc;

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::config::SshOptions;
use cellfs_base::encoding::encode_after;
use cellfs_base::format;
use cellfs_base::id::NodeId;
use cellfs_base::ssh_host_key::SshHostKey;
use cellfs_base::ssh_key::{self, SshPublicKey};
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_network::peers::NodeKey;
use russh::keys::PrivateKey;
use serde::{Deserialize, Serialize};

use super::named::{TokenHash, list_tokens};
use super::{TokenService, now_s};
use crate::settings::map::SettingEntry;

const KEY_PREFIX: &str = "ssh-key/";

/// The stored form of a key.
#[derive(Debug, Serialize, Deserialize)]
struct SshKeyRecord {
    key: SshPublicKey,
    token_name: String,
    token: TokenHash,
}

impl SshKeyRecord {
    /// A record of a newer release may have further restrictions, so it permits nothing.
    fn of(entry: &SettingEntry) -> Option<Self> {
        let bytes = entry.value.as_ref()?.strip_prefix(&[format::SSH_KEYS])?;
        let (record, rest): (Self, _) = postcard::take_from_bytes(bytes).ok()?;
        // The key's text goes into sshd's list of keys, where it must stay one key without options.
        let parsed = SshPublicKey::parse_all(&record.key.key).ok()?;
        let is_sound = matches!(&parsed[..], [only] if only.key == record.key.key
            && only.fingerprint == record.key.fingerprint
            && entry.key == setting_key(&only.fingerprint));
        (rest.is_empty() && is_sound).then_some(record)
    }
}

fn setting_key(fingerprint: &str) -> String {
    format!("{KEY_PREFIX}{fingerprint}")
}

/// Returns the host key of a node's SSH server. Unless it is set, it follows from the node's key and reveals nothing of it.
#[must_use]
pub fn choose_host_key(options: &SshOptions, node: &NodeKey) -> SshHostKey {
    let derive = || SshHostKey::from_seed(&node.derive_seed("cellfs 2026 ssh host key v1"));
    options.host_key.clone().unwrap_or_else(derive)
}

/// A key, and whether it works.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SshKeySummary {
    /// The key.
    #[serde(flatten)]
    pub key: SshPublicKey,
    /// The name of its token. Null for a key from this node's settings.
    pub token: Option<String>,
    /// Whether the node accepts the key now.
    pub valid: bool,
}

/// The answer to a command of `cellfs ssh` that concerns the keys of clients.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SshKeyReport {
    /// All keys, or the added or removed ones.
    pub keys: Vec<SshKeySummary>,
    /// The names of the members that get the change when they reconnect.
    pub unreached: Vec<String>,
}

/// Attaches keys to a token.
#[derive(Debug, Serialize, Deserialize)]
pub struct AddSshKeysCommand {
    /// The token's name.
    pub token: String,
    /// A public key on each line.
    pub text: String,
}
command!(AddSshKeysCommand, "ssh add-key" => SshKeyReport);

/// Makes all nodes refuse a key.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveSshKeyCommand {
    /// The key's fingerprint.
    pub fingerprint: String,
}
command!(RemoveSshKeyCommand, "ssh remove-key" => SshKeyReport);

/// Lists the keys.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListSshKeysCommand;
command!(ListSshKeysCommand, "ssh keys" => SshKeyReport);

/// Asks for the public host key.
#[derive(Debug, Serialize, Deserialize)]
pub struct HostKeyCommand {
    /// Whether to return the key of clients without Ed25519.
    pub ecdsa: bool,
}
command!(HostKeyCommand, "ssh host-key" => SshPublicKey);

impl TokenService {
    pub(super) fn serve_key_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(
            self,
            |this, command| async move { this.add_keys(command).await },
        );
        table.add(
            self,
            |this, RemoveSshKeyCommand { fingerprint }| async move {
                this.remove_key(&fingerprint).await
            },
        );
        table.add(self, |this, ListSshKeysCommand| async move {
            let keys = this.list_keys();
            let unreached = Vec::new();
            Ok(SshKeyReport { keys, unreached })
        });
        table.add(self, |this, HostKeyCommand { ecdsa }| async move {
            if ecdsa {
                this.describe_host_key(&this.host_key().ecdsa_key())
            } else {
                this.describe_host_key(this.host_key().main_key())
            }
        });
    }

    fn host_key(&self) -> SshHostKey {
        choose_host_key(&self.options.ssh, &self.members.key)
    }

    fn describe_host_key(&self, key: &PrivateKey) -> CommandResult<SshPublicKey> {
        let mut public = key.public_key().clone();
        public.set_comment("");
        Ok(SshPublicKey {
            fingerprint: ssh_key::fingerprint(&public),
            key: public.to_openssh().map_err(CommandError::bug)?,
            comment: self.options.name.clone(),
        })
    }

    /// Returns the text that stands for a token in the session of a client that has proved a key, or the password of a link.
    pub fn issue_credential(&self, fingerprint: &str) -> String {
        format!("{}.{fingerprint}", self.sign_fingerprint(fingerprint))
    }

    /// Returns the fingerprint, or the secret of the link, for which a credential was issued.
    pub(super) fn verify_credential<'a>(&self, credential: &'a str) -> Option<&'a str> {
        let (signature, fingerprint) = credential.split_once('.')?;
        // Hashes are compared in constant time.
        let signature = blake3::Hash::from_hex(signature).ok()?;
        (signature == self.sign_fingerprint(fingerprint)).then_some(fingerprint)
    }

    fn sign_fingerprint(&self, fingerprint: &str) -> blake3::Hash {
        blake3::keyed_hash(&self.secrets.session_key, fingerprint.as_bytes())
    }

    pub(super) fn authorize_key(&self, fingerprint: &str) -> Option<AccessGrant> {
        let settings = self.settings.current();
        let key = setting_key(fingerprint);
        if let Some(entry) = settings.entries(&key).find(|entry| entry.key == key) {
            let record =
                SshKeyRecord::of(entry).filter(|_| self.is_trusted_creator(entry.author))?;
            return self.authorize_named(&record.token);
        }

        let own = self
            .options
            .ssh
            .keys
            .iter()
            .find(|key| key.fingerprint == fingerprint)?;
        let is_name = AccessGrant::check_name(&own.comment).is_ok();
        let name = if is_name {
            &own.comment
        } else {
            &self.options.name
        };
        Some(AccessGrant {
            is_named: true,
            ..AccessGrant::unscoped(name, AccessRights::Admin)
        })
    }

    /// Lists the keys of the tokens, and then the node's own.
    pub fn list_keys(&self) -> Vec<SshKeySummary> {
        let settings = self.settings.current();
        let attached = settings.entries(KEY_PREFIX).filter_map(SshKeyRecord::of);
        let attached = attached.map(|record| (record.key, Some(record.token_name)));
        let own = self.options.ssh.keys.iter();
        let own = own.filter(|key| settings.get(&setting_key(&key.fingerprint)).is_none());
        let summarize = |(key, token): (SshPublicKey, _)| SshKeySummary {
            valid: self.authorize_key(&key.fingerprint).is_some(),
            key,
            token,
        };
        let all = attached.chain(own.map(|key| (key.clone(), None)));
        all.map(summarize).collect()
    }

    /// Lists the keys that stop working with a node: those that it has added, and those of its tokens.
    pub fn list_keys_depending_on(&self, node: NodeId) -> Vec<SshKeySummary> {
        let settings = self.settings.current();
        let own_tokens = list_tokens(&settings).filter(|token| token.creator == node);
        let own_tokens = Vec::from_iter(own_tokens.map(|token| token.record.hash));
        let summarize = |entry: &SettingEntry| {
            let record = SshKeyRecord::of(entry)?;
            let depends = entry.author == node || own_tokens.contains(&record.token);
            depends.then_some(SshKeySummary {
                key: record.key,
                token: Some(record.token_name),
                valid: false,
            })
        };
        settings.entries(KEY_PREFIX).filter_map(summarize).collect()
    }

    async fn add_keys(&self, command: AddSshKeysCommand) -> CommandResult<SshKeyReport> {
        let keys = SshPublicKey::parse_all(&command.text).map_err(CommandError::usage)?;
        if keys.is_empty() {
            return Err(CommandError::usage("the file contains no key"));
        }
        let settings = self.settings.current();
        let token = list_tokens(&settings).find(|token| {
            let is_valid =
                !token.record.is_expired(now_s()) && self.is_trusted_creator(token.creator);
            is_valid && token.grant.name == command.token
        });
        // The message does not repeat the argument, which may be a secret given by mistake.
        let token = token.ok_or_else(|| {
            CommandError::failed("this node knows no valid token with that name")
                .hint("cellfs token create NAME --rights write --all-volumes")
        })?;
        for known in self.list_keys().into_iter().filter(|entry| entry.valid) {
            let fingerprint = &known.key.fingerprint;
            if let Some(other) = known.token.filter(|name| *name != command.token)
                && keys.iter().any(|key| key.fingerprint == *fingerprint)
            {
                let what = format!("the key {fingerprint} belongs to the token {other}");
                return Err(
                    CommandError::failed(what).hint(format!("cellfs ssh remove-key {fingerprint}"))
                );
            }
        }

        let mut report = SshKeyReport::default();
        for key in keys {
            let record = SshKeyRecord {
                key,
                token_name: command.token.clone(),
                token: token.record.hash,
            };
            let value = encode_after(vec![format::SSH_KEYS], &record);
            let value = Some(value.map_err(CommandError::bug)?);
            report.unreached = self.store_key(&record.key.fingerprint, value).await?;
            report.keys.push(SshKeySummary {
                key: record.key,
                token: Some(record.token_name),
                valid: true,
            });
        }
        Ok(report)
    }

    async fn remove_key(&self, fingerprint: &str) -> CommandResult<SshKeyReport> {
        let known = self
            .list_keys()
            .into_iter()
            .find(|entry| entry.key.fingerprint == fingerprint);
        let mut key = known.ok_or_else(|| {
            CommandError::failed("this node knows no key with that fingerprint")
                .hint("cellfs ssh keys")
        })?;
        key.valid = false;
        self.volumes.make_room().await?;
        let unreached = self.store_key(fingerprint, None).await?;
        Ok(SshKeyReport {
            keys: vec![key],
            unreached,
        })
    }

    /// Returns the names of the members that have not confirmed the change.
    async fn store_key(
        &self,
        fingerprint: &str,
        value: Option<Vec<u8>>,
    ) -> CommandResult<Vec<String>> {
        let unconfirmed = self.settings.set(&setting_key(fingerprint), value).await?;
        Ok(unconfirmed.into_iter().map(|member| member.name).collect())
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::path::VolumePath;
    use testkit::ssh_key::{FINGERPRINT, KEY};

    use super::*;
    use crate::test_kit::TestCellServices;
    use crate::tokens::named::{TokenRecord, token_key};

    #[tokio::test]
    async fn a_key_has_the_rights_of_its_token_until_either_is_revoked() {
        let services = TestCellServices::new().await;
        let tokens = &services.tokens;
        let create = async |hash| {
            let record = TokenRecord {
                password: None,
                hash,
                rights: AccessRights::Write,
                terms: Default::default(),
                volume: None,
                path: b"docs".to_vec(),
                created: 0,
                expires: None,
            };
            let key = token_key("anna");
            let value = Some(record.encode());
            services.settings.set(&key, value).await.unwrap();
        };
        let add = async || {
            let token = "anna".to_owned();
            let text = KEY.to_owned();
            tokens.add_keys(AddSshKeysCommand { token, text }).await
        };
        let credential = tokens.issue_credential(FINGERPRINT);
        assert!(add().await.is_err() && tokens.authorize(&credential).is_none());
        create([1; 32]).await;
        add().await.unwrap();
        let grant = tokens.authorize(&credential).unwrap();
        assert_eq!(grant.path, VolumePath::new(b"docs").unwrap());
        let forged = format!("{}.{FINGERPRINT}", blake3::hash(b""));
        assert!(tokens.authorize(&forged).is_none() && tokens.authorize(FINGERPRINT).is_none());

        create([2; 32]).await;
        assert!(
            tokens.authorize(&credential).is_none(),
            "the token is a new one"
        );
        add().await.unwrap();
        assert!(tokens.authorize(&credential).is_some());
        tokens.remove_key(FINGERPRINT).await.unwrap();
        assert!(tokens.authorize(&credential).is_none());
    }
}
