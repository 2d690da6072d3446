//! Serves `cellfs conflicts`, `resolve` and `merges`. Threads: any that may block.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use cellfs_base::path::VolumePath;
use cellfs_cell::volumes::commands::{PathRequest, ref_conflicts};
use cellfs_cell::volumes::reports::PathConflict;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::model::FileKind;
use cellfs_past::resolve;
use cellfs_past::snapshot::{SnapshotEntry, VolumeSnapshot};
use cellfs_programs::sqlite;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::fs::history_tip;
use cellfs_volume::removal::unfinished::require_at_rest;
use cellfs_volume::{ChangeRequest, Volume};

use super::commands::{ConflictsCommand, MergesCommand, RequestedResolution, ResolveCommand};
use super::reports::{ChangeReport, ConflictCheckout, ConflictPage, MergeLog};
use super::stores::remove_replaced_logs;
use super::{HistoryService, commit_plan, use_current_name};

/// Maximum number of conflicts per response.
const CONFLICTS_MAX: usize = 500;

fn with_current_names(mut c: PathConflict, names: &BTreeMap<String, String>) -> PathConflict {
    for v in c.main.iter_mut().chain(&mut c.copies) {
        use_current_name(&mut v.name, &v.node, names);
    }
    c
}

/// Refuses to put another version of a database beside the journal of the present one, or without its own.
fn refuse_database_with_journal(
    volume: &Volume,
    conflict: &PathConflict,
    snapshot: &VolumeSnapshot,
) -> CommandResult<()> {
    for version in conflict.main.iter().chain(&conflict.copies) {
        let mut names = version.path.names();
        for name in names.pop().iter().flat_map(sqlite::sidecar_names) {
            let path = VolumePath::from_names(&names).join(&name);
            let sidecar = snapshot
                .find(&path)?
                .filter(|entry| !entry.name.as_bytes().ends_with(sqlite::SHARED_MEMORY));
            let has_ended = |sidecar: &SnapshotEntry| {
                let start = if sidecar.kind == FileKind::Large {
                    let large = &volume.large;
                    large
                        .read_large(&sidecar.blob, 0, sqlite::JOURNAL_HEADER_BYTES)
                        .ok()
                        .map(Arc::new)
                } else {
                    snapshot.bytes(&sidecar.blob).ok()
                };
                start.is_some_and(|bytes| sqlite::has_journal_ended(&bytes))
            };
            if sidecar.is_some_and(|sidecar| {
                !has_ended(&sidecar) && snapshot.size(&sidecar).is_ok_and(|size| size > 0)
            }) {
                let what = format!("{path} holds a part of the database {}", version.path);
                return Err(CommandError::failed(what).hint(
                    "close the database, run `sqlite3 FILE 'pragma integrity_check'` on each version, and resolve again",
                ));
            }
        }
    }
    Ok(())
}

impl HistoryService {
    pub(crate) fn conflicts(&self, what: &ConflictsCommand) -> CommandResult<ConflictPage> {
        let v = self.volumes.require_received(what.volume.clone())?;
        let history = self.volumes.history(&v);
        let now = history_tip(&v.settled_view(&what.below));
        let all = history.conflicts(&now)?;
        let mut mixed = history.list_mixed_uploads(&now)?;
        mixed.retain(|file| all.iter().all(|conflict| conflict.path != file.path));
        let below = |path: &VolumePath| path.starts_with(&what.below);
        let hits: Vec<_> = all
            .iter()
            .chain(&mixed)
            .filter(|c| below(&c.path) || c.store.is_some() && what.below.starts_with(&c.path))
            .collect();
        let skip = usize::try_from(what.skip).unwrap_or(usize::MAX);
        let names = self.members.names();
        let mut out = Vec::new();
        for c in hits.iter().skip(skip).take(CONFLICTS_MAX) {
            out.push(with_current_names((*c).clone(), &names));
        }

        // Conflicts between refs follow those between files.
        let refs = if what.below.is_root() {
            ref_conflicts(&v)?
        } else {
            Vec::new()
        };
        let page = refs
            .iter()
            .skip(skip.saturating_sub(hits.len()))
            .take(CONFLICTS_MAX - out.len());
        out.extend(page.map(|c| with_current_names(c.clone(), &names)));

        let mut syncthing_copies = self.volumes.list_syncthing_files(&v, &now)?.conflict_copies;
        syncthing_copies.retain(below);
        let syncthing_total = syncthing_copies.len() as u64;
        syncthing_copies.truncate(if skip == 0 { CONFLICTS_MAX } else { 0 });
        Ok(ConflictPage {
            syncthing_copies,
            syncthing_total,
            volume: v.name().to_string(),
            warnings: if skip == 0 {
                self.volumes.conflict_warnings(&v, &out)
            } else {
                Vec::new()
            },
            set_aside: if skip == 0 {
                cellfs_volume::ordered::set_aside::list(v.dir())
            } else {
                Vec::new()
            },
            conflicts: out,
            total: (hits.len() + refs.len()) as u64,
        })
    }

    pub(crate) fn resolve(&self, what: ResolveCommand) -> CommandResult<ChangeReport> {
        let v = self.volumes.require_received(what.of.volume.clone())?;
        let history = self.volumes.history(&v);
        let path = what.of.path.clone();
        v.flush_for_command(&path)?;
        if let Some(report) = self.resolve_store(&v, &path, &what.take)? {
            return Ok(report);
        }

        let names = self.members.names();
        // `--take` refers to members by current name.
        let take = match &what.take {
            RequestedResolution::Main => Some(resolve::ConflictChoice::Main),
            RequestedResolution::Copy(p) => {
                let name = p.names().pop();
                Some(resolve::ConflictChoice::Copy(name.ok_or_else(|| {
                    CommandError::usage("--take needs the name of a copy").hint("cellfs conflicts")
                })?))
            }
            RequestedResolution::Node(n) => {
                let by_name = names.iter().find(|(_, name)| *name == n);
                Some(resolve::ConflictChoice::Node(
                    by_name.map_or_else(|| n.clone(), |(id, _)| id.clone()),
                ))
            }
            RequestedResolution::Edited { .. } => None,
        };
        let edited = match &what.take {
            RequestedResolution::Edited { file, seen } => {
                if !file.starts_with(self.options.state.join("tmp")) {
                    return Err(CommandError::usage(
                        "the edited file is outside the node's temporary directory",
                    ));
                }
                Some((fs::read(file)?, seen.clone()))
            }
            _ => None,
        };
        let at = path.clone();
        let volume = v.clone();
        commit_plan(&v, &path, move |view, stage, _| {
            let now = history_tip(view);
            let current = history.current_snapshot(&now);
            for (version, tag) in &what.seen {
                if current
                    .find(version)?
                    .is_none_or(|entry| entry.tag() != *tag)
                {
                    return Err(
                        CommandError::failed(format!("{version} has just been changed"))
                            .hint("nothing was done. Look at the conflict again"),
                    );
                }
            }
            let take = match (take, edited) {
                (Some(take), _) => take,
                (None, Some((bytes, seen))) => {
                    // Refuse the edit if the conflict's versions changed since the checkout.
                    if history.conflict_fingerprint(&now, &at)? != seen {
                        return Err(CommandError::failed(format!(
                            "{at} was changed while you edited it"
                        ))
                        .hint("your text is kept; edit again: cellfs resolve FILE --edit"));
                    }
                    resolve::ConflictChoice::Bytes(
                        stage
                            .put(ObjectKind::Blob, bytes)
                            .map_err(CommandError::failed)?,
                    )
                }
                (None, None) => return Err(CommandError::bug("nothing to take")),
            };
            if !matches!(take, resolve::ConflictChoice::Main) {
                refuse_database_with_journal(&volume, &history.conflict(&now, &at)?, &current)?;
            }
            let mut changes = history.resolve(&now, &at, &take, stage)?;
            changes.extend(remove_replaced_logs(
                &volume, &history, &now, &at, &changes,
            )?);
            require_at_rest(&volume, &at)?;
            Ok(ChangeRequest {
                changes,
                message: format!("resolve {at}"),
                output: ChangeReport {
                    path: at,
                    changed: 1,
                    ..ChangeReport::default()
                },
            })
        })
    }

    pub(crate) fn checkout(&self, what: &PathRequest) -> CommandResult<ConflictCheckout> {
        let v = self.volumes.require_received(what.volume.clone())?;
        let history = self.volumes.history(&v);
        let now = history_tip(&v.settled_view(&what.path));
        let conflict = history.conflict(&now, &what.path)?;
        let conflict = with_current_names(conflict, &self.members.names());
        let seen = history.conflict_fingerprint(&now, &what.path)?;
        let past = history.snapshot_at(&now, "main")?;
        let dir = self.create_scratch_dir()?;
        let mut files = Vec::new();
        for (n, version) in conflict.main.iter().chain(&conflict.copies).enumerate() {
            let e = past.find(&version.path)?;
            let e =
                e.ok_or_else(|| CommandError::failed("the file changed during the checkout"))?;
            let file = dir.join(format!("version-{n}"));
            match e.dir {
                Some(_) => fs::write(&file, b""),
                None if e.kind == FileKind::Large => {
                    let to = fs::File::create(&file)?;
                    v.large.fetch_and_copy(&e.blob, &to)?;
                    Ok(())
                }
                None => fs::write(&file, past.bytes(&e.blob)?.as_slice()),
            }?;
            files.push(file);
        }

        let result = dir.join("result");
        fs::write(&result, b"")?;
        Ok(ConflictCheckout {
            conflict,
            dir,
            files,
            result,
            seen,
        })
    }

    pub(crate) fn merges(&self, what: &MergesCommand) -> CommandResult<MergeLog> {
        let v = self.volumes.require_received(what.volume.clone())?;
        let limit = usize::try_from(what.limit).unwrap_or(usize::MAX);
        let history = self.volumes.history(&v);
        let read = || history.merges(&history_tip(&v.view()), v.name().as_str(), limit);
        let mut found = v.repo.read_across_prunes(read)?;
        let names = self.members.names();
        for s in found.merges.iter_mut().flat_map(|m| &mut m.sides) {
            use_current_name(&mut s.name, &s.node, &names);
        }
        Ok(found)
    }
}
