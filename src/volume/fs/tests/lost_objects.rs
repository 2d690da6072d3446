//! A repository that has lost objects, and gets them from another node.

use cellfs_base::path::VolumePath;
use cellfs_removal::PurgeSelection;
use cellfs_storage::git::objects::ObjectStore;

use super::*;
use crate::recovery::lost_objects::complete_open_volume;

/// Replaces the packs of a repository by one that lacks an object.
fn lose_object(repository: &Path, id: Oid) {
    let script = format!(
        "old=$(echo objects/pack/*)
         git cat-file --batch-all-objects --batch-check='%(objectname)' | grep -v {id} | git pack-objects -q objects/pack/pack
         rm $old"
    );
    let mut command = Command::new("sh");
    let output = command
        .args(["-ec", &script])
        .current_dir(repository)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_purge_counts_again_once_its_lost_note_is_fetched() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = [1, 2].map(|n| volume(&dir.path().join(n.to_string()), n));
    put(&fs(&a), "secret", "text");
    a.flush_all().unwrap();
    let selection = PurgeSelection::Versions(VolumePath::new(b"secret").unwrap(), None);
    let plan = a.plan_purge(&selection).unwrap();
    assert!(a.commit_purge(selection, plan).unwrap());
    sync(&a, &b);
    b.stop().unwrap();
    lose_object(b.repo.path(), a.remover.removals().unwrap().purges[0].0.to);

    let b = volume(&dir.path().join("2"), 2);
    let count_purges = || b.remover.removals().unwrap().purges.len();
    assert_eq!(count_purges(), 0);
    let find = |id: &Oid| {
        a.repo
            .find(id)
            .ok()
            .flatten()
            .ok_or_else(|| "absent".to_owned())
    };
    let fetch = |ids: &[Oid]| Vec::from_iter(ids.iter().map(find));
    let check = complete_open_volume(&b, Vec::new, &fetch).unwrap();
    assert_eq!((check.missing, count_purges()), (0, 1));
    a.stop().unwrap();
    b.stop().unwrap();
}
