//! Prepares a named cell for its first start: its name, its place and its port.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use cellfs_base::config::paths::default_state;
use cellfs_base::config::{ConfigLayer, PORT};
use cellfs_base::{mount_table, named_cells};
use cellfs_control::failure::{CommandError, CommandResult};

use super::{LocalCell, folders};
use crate::cli::config::last_start::LastStart;
use crate::cli::config::stored::StoredSettings;
use crate::cli::paths::{name_after, quoted};

/// The name of a cell that has no directory to be called after.
const FALLBACK_NAME: &str = "shared";

/// Returns an unused cell with the name of a directory.
pub(in crate::cli) fn choose_name(dir: Option<&Path>) -> LocalCell {
    let is_free = |name: &str| {
        let cell = LocalCell::new(name);
        !cell.is_default() && !cell.exists()
    };
    LocalCell::new(name_after(dir, FALLBACK_NAME, is_free).as_str())
}

/// Refuses a folder inside or around that of another cell, if one of the two cells is a named one.
pub(in crate::cli) fn refuse_nesting(dir: &Path, state: &Path) -> CommandResult<()> {
    let named = LocalCell::list().into_iter().any(|cell| !cell.is_default());
    if !named && named_cells::name_of(state).is_none() {
        return Ok(());
    }
    for (cell, folder) in folders::list_remembered()? {
        let other = folder.dir();
        let has_named = !cell.is_default() || named_cells::name_of(state).is_some();
        let is_nested = other != dir && (dir.starts_with(other) || other.starts_with(dir));
        if has_named && is_nested && cell.state != state && mount_table::folder_on(other).is_some()
        {
            let what = format!(
                "cannot mount on {}: {} is a folder of the cell {}, and one would lie inside the other",
                quoted(dir),
                quoted(other),
                cell.name
            );
            return Err(CommandError::failed(what).hint(
                "mount on a directory beside it, move the files there, and leave a symbolic link in their place",
            ));
        }
    }
    Ok(())
}

/// Returns the address of a node's last start, or else its stored one.
fn find_address(state: &Path) -> Option<SocketAddr> {
    let last = LastStart::read(state).and_then(|mut start| start.settings.remove("listen"));
    let stored = || StoredSettings::of(state).read().ok()?.listen;
    let layer = ConfigLayer {
        listen: last.and_then(|mut last| last.values.pop()).or_else(stored),
        ..ConfigLayer::default()
    };
    Some(layer.options(None).ok()?.listen)
}

/// Stores the address of a named cell that has none: the given one, or else the default node's with a free port. A node
/// that is limited to a VPN thus gets no open neighbour.
pub(in crate::cli) fn keep_address(state: &Path, given: Option<&str>) -> CommandResult<()> {
    let settings = StoredSettings::of(state);
    let is_new = !state.join("cell").exists();
    let has_address = settings.read().is_ok_and(|stored| stored.listen.is_some());
    let address = match given {
        // A first start that has failed may have stored another one.
        Some(given) if is_new || !has_address => given.to_owned(),
        None if !has_address => choose_address()?.to_string(),
        _ => return Ok(()),
    };
    settings.change(&BTreeMap::from([("listen", vec![address])]))
}

fn choose_address() -> CommandResult<SocketAddr> {
    let default = find_address(&default_state()).ok_or_else(|| {
        CommandError::failed("cannot tell on which address the default node listens")
            .hint("add --listen ADDR:PORT")
    })?;
    let mut taken = Vec::new();
    for cell in LocalCell::list_with_unused() {
        taken.extend(find_address(&cell.state).map(|address| address.port()));
    }

    // An address that the machine lacks now, such as that of a VPN, is awaited by the node.
    let is_in_use = |error: std::io::Error| error.kind() == std::io::ErrorKind::AddrInUse;
    let is_free = |address: &SocketAddr| {
        !taken.contains(&address.port())
            && !TcpListener::bind(address).is_err_and(is_in_use)
            && !UdpSocket::bind(address).is_err_and(is_in_use)
    };
    let mut addresses = (PORT + 1..=u16::MAX).map(|port| {
        let mut address = default;
        address.set_port(port);
        address
    });
    let found = addresses.find(is_free);
    found.ok_or_else(|| CommandError::failed("no port is free").hint("add --listen ADDR:PORT"))
}
