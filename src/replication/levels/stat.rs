//! Describes what a path is on this node, for `cellfs info`. Blocking.

use cellfs_cell::volumes::commands::PathRequest;
use cellfs_cell::volumes::local_paths::local_ancestor;
use cellfs_control::failure::CommandResult;
use cellfs_model::record::model::FileKind;
use cellfs_volume::committing::holds::ShownMeanwhile;
use cellfs_volume::fs::history_tip;
use cellfs_volume::history::paths::ViewPathResolver;

use super::LevelService;
use super::reports::{EarlierState, PathFacts};

impl LevelService {
    pub(super) fn stat_path(&self, of: PathRequest) -> CommandResult<PathFacts> {
        let volume = self.volumes.require(of.volume)?;
        let path = &of.path;
        let shown = volume.holds.shown_at(path)?.map(|shown| match shown {
            ShownMeanwhile::EarlierGroup => EarlierState::EarlierGroup,
            _ => EarlierState::LastCompleteVersion,
        });
        let facts = |kind: &str| PathFacts {
            kind: kind.to_owned(),
            shown,
            ..PathFacts::default()
        };
        if let Some(local) = local_ancestor(&volume, path)? {
            return Ok(PathFacts {
                local: Some(local),
                ..facts("local")
            });
        }

        let view = volume.settled_view(path);
        let snapshot = self
            .volumes
            .history(&volume)
            .current_snapshot(&history_tip(&view));
        let Some(entry) = snapshot.find(path)? else {
            return Ok(facts("absent"));
        };
        let (kind, size) = match entry.kind {
            FileKind::Dir => ("directory", None),
            FileKind::File | FileKind::Large => ("file", Some(snapshot.size(&entry)?)),
            FileKind::Symlink => ("symlink", None),
            _ => ("special", None),
        };
        let large = ViewPathResolver::new(&volume.store, &view).large_files_below(path)?;
        Ok(PathFacts {
            size,
            large_files: large.len() as u64,
            ..facts(kind)
        })
    }
}
