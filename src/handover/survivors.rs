//! Lists the content of a volume that must survive this node. All functions block.

use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::VolumeName;
use cellfs_base::readable::format_count;
use cellfs_cell::inventory::kinds::ContentKind;
use cellfs_cell::inventory::{InventoryItem, InventoryService, visit_objects};
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_content::keep::KeepService;
use cellfs_control::failure::CommandResult;
use cellfs_retention::survey::{ContentSurveyor, SurveyScope};
use cellfs_volume::{Volume, VolumeResult};

/// Whether a list needs the large files of the view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSelection {
    With,
    /// Other members have vouched for all of them.
    Without,
}

/// Lists the content that must survive this node.
pub(crate) struct SurvivorFinder {
    pub(crate) members: Arc<MemberService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) surveyor: Arc<ContentSurveyor>,
}

impl SurvivorFinder {
    /// Visits the content whose rules say `is_current`, without the large files that this node has secured. Reads no
    /// history.
    pub(crate) fn visit_current(
        &self,
        volume: &Arc<Volume>,
        files: FileSelection,
        visit: &mut dyn FnMut(InventoryItem),
    ) -> VolumeResult<()> {
        self.keep.scan_now(volume)?;
        let mut pushed = self
            .inventory
            .with_version_index(volume, |index| index.ref_tip_contents(volume))?;
        let mut of_files = Vec::new();
        for sha256 in &pushed {
            of_files.extend(
                self.objects
                    .object_head(volume, sha256.0)?
                    .map(|head| (*sha256, head)),
            );
        }
        let unsecured = volume.large.with_file_list(|list| {
            for (sha256, _) in of_files.iter().filter(|(_, head)| list.has(head)) {
                pushed.remove(sha256);
            }
            if files == FileSelection::Without || list.unsecured().is_empty() {
                return Vec::new();
            }
            Vec::from_iter(
                list.heads()
                    .filter(|(_, head)| list.unsecured().contains(head)),
            )
        })?;

        for (id, head) in unsecured {
            // A faulty member may have written an invalid manifest, which nobody can fetch.
            if let Ok(manifest) = volume.large.manifest_head(&head) {
                pushed.remove(&manifest.sha256);
                visit(InventoryItem {
                    file: Some((id, None)),
                    ..InventoryItem::new(volume, ContentKind::File, manifest.sha256, Some(head))
                });
            }
        }
        visit_objects(&self.inventory, volume, &mut |item| {
            pushed.remove(&item.sha256);
            visit(item);
        })?;
        for sha256 in pushed {
            let head = self.objects.object_head(volume, sha256.0)?;
            visit(InventoryItem::new(
                volume,
                ContentKind::LfsFile,
                sha256,
                head,
            ));
        }
        Ok(())
    }

    /// Lists all content whose rules say `must_survive`, wherever it is. The versions of a file follow
    /// each other, latest first.
    pub(crate) fn list_survivors(
        &self,
        volume: &Arc<Volume>,
        files: FileSelection,
    ) -> CommandResult<Vec<InventoryItem>> {
        let scope = match files {
            FileSelection::With => SurveyScope::All,
            FileSelection::Without => SurveyScope::BeyondFiles(&[]),
        };
        let mut items = Vec::new();
        let setting = self.inventory.stored_policy(volume.name());
        let survey =
            self.surveyor
                .survey_part(volume, setting, &self.members.connected(), scope)?;
        visit_objects(&self.inventory, volume, &mut |item| {
            let kind = survey
                .contents
                .get(&item.sha256)
                .map(|content| content.kind);
            items.extend((kind != Some(ContentKind::File)).then_some(item));
        })?;
        for (sha256, content) in survey.contents {
            if !content.kind.rules().must_survive || content.kind == ContentKind::Object {
                continue;
            }
            let heads = content.heads.iter().copied().map(Some);
            items.extend(
                heads
                    .chain(content.heads.is_empty().then_some(None))
                    .map(|head| InventoryItem {
                        file: content.file,
                        deleted: content.deleted.clone(),
                        ..InventoryItem::new(volume, content.kind, sha256, head)
                    }),
            );
        }
        items.sort_by_key(|item| {
            let (id, removed) = item.file.unzip();
            (
                id.is_none(),
                id,
                item.kind,
                std::cmp::Reverse(removed),
                item.sha256,
            )
        });
        Ok(items)
    }

    /// Describes the commits before a cut that this node has spared and the policy keeps. No request
    /// carries them to another member. Commits that stay only because they arrived late do not count.
    pub(crate) fn describe_local_history(
        &self,
        volume: &Volume,
        name: &VolumeName,
    ) -> Option<String> {
        let local = volume.remover.local_history();
        let rule = self.inventory.stored_history_rule(volume.name());
        let horizon_ms = rule.map(|rule| rule.policy.horizon_ms(clock::now_ms()));
        let cut = volume
            .remover
            .removals()
            .ok()
            .and_then(|removals| removals.complete_from(volume.store.commit_times()));
        let is_cut_early = horizon_ms
            .zip(cut)
            .is_none_or(|(ms, cut)| cut.latest_ms > ms);
        (!local.snapshots.is_empty() || !local.tips.is_empty() && is_cut_early).then(|| {
            let count = local.commits + local.snapshots.len() as u64;
            let commits = format_count(count, "commit", "commits");
            format!("volume {name}: {commits} that the other nodes have pruned too early")
        })
    }
}
