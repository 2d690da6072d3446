//! Loads the root directory's attributes. The root has no name, so no lookup covers the root.

use super::inode_table::InodeTable;
use super::{Volume, VolumeResult};
use crate::base::id::FileId;
use crate::model::record::state::RecordState;

impl Volume {
    /// Refreshes the root inode from the root's record if the view has changed.
    pub(crate) fn load_root(&self, table: &mut InodeTable) -> VolumeResult<()> {
        if table.root_attr_state == Some(table.view.state) {
            return Ok(());
        }
        let state: RecordState = table.view.state;
        let record = state.record(self.source(&table.view), FileId::ROOT)?;
        // Uncommitted local changes are newer than the view.
        let has_pending = table
            .pending
            .iter()
            .any(|p| p.change.id() == Some(FileId::ROOT));
        if let Some(r) = record
            && !has_pending
            && let Some(i) = table.inodes.get_mut(&super::inode::ROOT_INO)
        {
            let f = &r.fields;
            i.attr.mode = f.mode.map_or(i.attr.mode, |m| m.value);
            i.attr.mtime = f.mtime.map_or(i.attr.mtime, |m| m.value);
            i.attr.uid = f.uid.map(|u| u.value);
            i.attr.gid = f.gid.map(|g| g.value);
            i.attr.ctime = i.attr.ctime.max(i.attr.mtime);
            let set = f.xattrs.iter();
            let set = set.filter_map(|(name, v)| Some((name.clone(), v.value.clone()?)));
            i.shown.xattrs = set.collect();
        }
        table.root_attr_state = Some(state);
        Ok(())
    }
}
