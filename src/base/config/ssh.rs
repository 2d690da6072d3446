//! The settings of SSH: the node's own server, the socket for another server, and the first keys.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::{ConfigError, ConfigLayer, parse_listen, parse_named_file, resolve_path};
use crate::ssh_host_key::SshHostKey;
use crate::ssh_key::SshPublicKey;

const SSH_PORT: u16 = 22;

/// How clients reach a node over SSH.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SshOptions {
    /// The address of the node's own server.
    pub listen: Option<SocketAddr>,
    /// The socket for the forced command of the host's server.
    pub socket: Option<PathBuf>,
    /// The keys that have all rights on this node, without a token.
    pub keys: Vec<SshPublicKey>,
    /// The key of the node's own server, if it is not to follow from the node's key.
    pub host_key: Option<SshHostKey>,
}

impl SshOptions {
    pub(super) fn parse(layer: &ConfigLayer) -> Result<Self, ConfigError> {
        let lines = layer.ssh_key.as_deref().unwrap_or_default().join("\n");
        let key = "--ssh-key";
        let mut keys =
            SshPublicKey::parse_all(&lines).map_err(|why| ConfigError::HiddenValue { key, why })?;
        if let Some(path) = &layer.ssh_key_file {
            keys.extend(parse_named_file(
                "--ssh-key-file",
                path,
                SshPublicKey::parse_all,
            )?);
        }
        let read_host_key = |path| parse_named_file("--ssh-host-key", path, SshHostKey::parse);
        let host_key = layer
            .ssh_host_key
            .as_deref()
            .map(read_host_key)
            .transpose()?;

        // An empty value switches off a server that an image has switched on.
        let listen = layer.ssh_listen.as_deref().map(str::trim);
        let listen = listen.filter(|text| !text.is_empty());
        let socket = layer.ssh_socket.clone();
        Ok(Self {
            listen: listen
                .map(|address| parse_listen("--ssh-listen", address, SSH_PORT))
                .transpose()?,
            socket: socket
                .map(|path| resolve_path("--ssh-socket", path))
                .transpose()?,
            keys,
            host_key,
        })
    }
}
