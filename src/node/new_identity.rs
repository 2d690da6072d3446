//! Applies `--new-identity`: gives a cloned or forgotten node a key of its own, and keeps its files.
//!
//! The node joins with the new key in the staging directory of `lone_join`, and then moves the key and the membership
//! into place. Invariant: a join that fails leaves the node as it was.

use std::fs;

use cellfs_base::config::NodeOptions;
use cellfs_base::durable;
use cellfs_base::io_error::if_present;
use cellfs_cell::members::identity_mark;
use cellfs_cell::members::join_target::JoinTarget;
use cellfs_cell::members::secret::SecretKey;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::ReadinessReporter;
use cellfs_network::peers::{CellMembership, NodeKey, PeerConfig, PeerRefusal, PeersError};

use super::join::join_with_retries;
use super::lone_join::{STAGING_DIR, discard_staged, exchange_membership};
use super::start::peer_config;

const KEY_FILE: &str = "node.key";

/// Joins with a new key, and returns that key.
pub(super) async fn replace_key(
    options: &NodeOptions,
    readiness: &ReadinessReporter,
) -> CommandResult<NodeKey> {
    let targets = JoinTarget::list_for_new_identity(options)?;
    let state = &options.state;
    let former_key = NodeKey::load_or_create(&state.join(KEY_FILE))?;
    let staging = state.join(STAGING_DIR);
    if_present(fs::remove_dir_all(&staging))?;
    durable::create_dirs_with_mode(&staging, 0o700)?;
    let key = NodeKey::load_or_create(&staging.join(KEY_FILE))?;
    let config = peer_config(options, &key);
    let staged = PeerConfig {
        state_dir: staging.clone(),
        ..config.clone()
    };

    let secret = options.secret.as_ref().map(SecretKey::derive);
    let joined = if let Some(secret) = secret.as_ref().filter(|secret| secret.is_chosen())
        && JoinTarget::list_tickets(options).is_empty()
        && matches!(
            CellMembership::load(&former_key, state),
            Err(PeersError::CellEnded(_) | PeersError::Refused(PeerRefusal::Left))
        ) {
        // A node that has left comes back as a new one would, because no member admits by a chosen secret.
        CellMembership::admit_self(&staged, &secret.key).map_err(CommandError::from)
    } else {
        join_with_retries(&targets, secret.as_ref(), options, &staged, readiness).await
    };
    if let Err(failure) = joined {
        discard_staged(&config)?;
        return Err(failure);
    }

    // The settings may have changes that no other member has yet.
    if let Some(settings) = if_present(fs::read(state.join("cell/settings")))? {
        durable::replace(&staging.join("cell/settings"), &settings, 0o600)?;
    }
    identity_mark::write(&staging, options)?;
    // The original of a clone accepts these tokens too, so the node makes its own.
    if_present(fs::remove_file(state.join("tokens")))?;
    // After a crash between the two steps, the next start finds the staged membership of its key.
    fs::rename(staging.join(KEY_FILE), state.join(KEY_FILE))?;
    exchange_membership(&config)?;
    readiness.note(format!(
        "this node has joined with the new identity {}, and has kept its files. Unless another machine has the old \
         identity, forget that one: cellfs node forget {}",
        key.node().short(), former_key.node().short()
    ));
    Ok(key)
}
