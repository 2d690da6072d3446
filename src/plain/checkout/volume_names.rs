//! Keeps the top of the checkout in line with the node's volumes.
//!
//! A volume's directory has the volume's id as its name. A volume that users know by another name gets a link too.
//! Invariant: a directory goes only if the cell's settings say that its volume does not belong here. Blocking.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;

use cellfs_base::id::VolumeName;
use cellfs_cell::volumes::VolumeService;
use cellfs_model::record::model::FileKind;

use super::directory::CheckoutDirectory;
use super::entry::DiskEntry;

fn parse_name(bytes: &[u8]) -> Option<VolumeName> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

fn has_gone(volumes: &VolumeService, id: &VolumeName) -> bool {
    !volumes.dir().join(id.as_str()).exists()
        && (volumes.refuse_if_removed(id).is_err() || !volumes.stores(id))
}

/// Removes the directories of volumes that have gone, and corrects the links.
pub(super) fn update_names(out: &mut CheckoutDirectory, volumes: &VolumeService) -> io::Result<()> {
    let mut links = BTreeMap::new();
    for volume in volumes.all() {
        let id = volume.name();
        let name = volumes.name_of(id);
        links.extend((name != *id).then(|| (name, id.clone())));
    }

    let root = out.root.clone();
    for name in DiskEntry::find(root.as_fd(), b".".to_vec())?.list_names()? {
        let Some(name) = parse_name(name.as_bytes()) else {
            continue;
        };
        let mut found = DiskEntry::find(root.as_fd(), name.as_str().into())?;
        match found.read_link().as_deref().and_then(parse_name) {
            Some(id) if links.get(&name) == Some(&id) => _ = links.remove(&name),
            Some(_) => found.remove(out)?,
            None if found.has_type(FileKind::Dir) && has_gone(volumes, &name) => {
                found.remove(out)?;
            }
            None => {}
        }
    }
    for (name, id) in links {
        rustix::fs::symlinkat(id.as_str(), &root, name.as_str())?;
    }
    Ok(())
}
