//! The tests of real programs and of mappings, on fresh nodes of an ordinary user. Such nodes have no passthrough.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use super::as_ordinary_user;
use crate::passthrough::{bits, mapped};
use crate::{arrival, programs};

#[needs::fuse]
#[needs::programs("fsx")]
#[test]
fn fsx_finds_nothing() {
    as_ordinary_user(programs::fsx_finds_nothing);
}

#[slow]
#[needs::fuse]
#[needs::programs("fsx")]
#[test]
fn fsx_overwrites_a_huge_file_and_spares_its_old_version() {
    as_ordinary_user(programs::fsx_overwrites_a_huge_file_and_spares_its_old_version);
}

#[slow]
#[needs::fuse]
#[test]
fn sqlite_loses_no_transaction() {
    as_ordinary_user(programs::sqlite_loses_no_transaction);
}

#[slow]
#[needs::fuse]
#[test]
fn rsync_and_tar_keep_everything() {
    as_ordinary_user(programs::rsync_and_tar_keep_everything);
}

#[slow]
#[needs::fuse]
#[test]
fn git_works_in_a_folder() {
    as_ordinary_user(programs::git_works_in_a_folder);
}

#[slow]
#[needs::fuse]
#[needs::programs("cargo", "make")]
#[test]
fn programs_are_built_in_a_folder() {
    as_ordinary_user(programs::programs_are_built_in_a_folder);
}

#[slow]
#[needs::fuse]
#[needs::programs("stress-ng")]
#[test]
fn stress_ng_finds_nothing() {
    as_ordinary_user(programs::stress_ng_finds_nothing);
}

#[slow]
#[needs::fuse]
#[test]
fn a_mapped_file_keeps_synced_stores() {
    as_ordinary_user(programs::a_mapped_file_keeps_synced_stores);
}

#[slow]
#[needs::fuse]
#[test]
fn no_order_of_store_close_unmap_and_edit_loses_data() {
    as_ordinary_user(mapped::no_order_of_store_close_unmap_and_edit_loses_data);
}

#[needs::fuse]
#[test]
fn the_first_mapping_works_and_its_stores_arrive() {
    as_ordinary_user(mapped::the_first_mapping_works_and_its_stores_arrive);
}

#[slow]
#[needs::fuse]
#[test]
fn explicit_mtime_persists_while_open_and_after_close() {
    as_ordinary_user(bits::explicit_mtime_persists_while_open_and_after_close);
}

#[needs::fuse]
#[test]
fn a_time_that_is_set_outlasts_earlier_stores() {
    as_ordinary_user(bits::a_time_that_is_set_outlasts_earlier_stores);
}

#[needs::fuse]
#[needs::programs("perl")]
#[test]
fn a_truncating_open_does_not_wait_for_absent_content() {
    as_ordinary_user(arrival::a_truncating_open_does_not_wait_for_absent_content);
}

#[needs::fuse]
#[test]
fn descriptors_of_local_paths_outlast_a_restart_and_a_removal() {
    as_ordinary_user(|| {
        let lab = harness::TestCluster::new();
        let node = lab.first("a");
        node.write(".cellfsignore", "local/\n");
        fs::create_dir_all(node.at("local/dir")).expect("created");
        let mut options = File::options();
        options.write(true).create_new(true).mode(0o444);
        let mut pack = options.open(node.at("local/pack")).expect("created");
        node.cli(&["node", "restart"]);
        pack.write_all(b"text").expect("written");
        assert_eq!(node.read("local/pack"), "text");
        assert_eq!(pack.metadata().expect("read").mode() & 0o777, 0o444);

        let dir = File::open(node.at("local/dir")).expect("opened");
        fs::remove_dir(node.at("local/dir")).expect("removed");
        dir.sync_all().expect("synced");
    });
}
