//! `forget` prints the commands that take the files with lost content back to their last whole versions.

use std::fs;

use harness::copies::LONG;
use harness::git::{self, git};
use harness::{TestCluster, wait_converged};
use testkit::fresh_noise;

use super::{LEN, assert_names, commit, join, messages, start_first};

#[needs::fuse]
#[test]
fn forgetting_names_the_way_back_to_the_last_whole_versions() {
    let lab = TestCluster::new();
    let laptop = start_first(&lab, "laptop");
    // This node gets only the content that is read there.
    let server = join(&lab, &laptop, "server", "pinned");
    let project = git::init(laptop.at("project"));
    fs::write(project.join("notes"), "first").expect("written");
    let first = git::commit_all(&project, "first");
    let whole = fresh_noise(LEN);
    for bytes in [&fresh_noise(LEN), &whole] {
        laptop.write("film.bin", bytes);
        laptop.write("saved.bin", bytes);
        commit(&laptop);
        wait_converged(&[&laptop, &server], "cell", LONG);
        assert!(fs::read(server.at("film.bin")).expect("read") == *bytes);
    }

    // The previous version of the film is lost too, and the other file is replaced by a rename.
    for path in ["film.bin", "film.bin", "next.bin", "new.bin"] {
        laptop.write(path, fresh_noise(LEN));
        commit(&laptop);
    }
    fs::rename(laptop.at("next.bin"), laptop.at("saved.bin")).expect("renamed");
    // The repository's object for this file is a large file.
    fs::write(project.join("notes"), fresh_noise(5 << 20)).expect("written");
    git::commit_all(&project, "second");
    commit(&laptop);
    wait_converged(&[&laptop, &server], "cell", LONG);
    let _laptop = laptop.kill();

    let said = messages(&server.try_cli(&["node", "forget", "laptop", "--yes"]));
    let parts = [
        "cellfs restore film.bin --at",
        "cellfs restore saved.bin --at",
        "cellfs restore project --at",
        "no earlier whole version was found of new.bin",
    ];
    assert_names(&said, &parts);
    for line in said.lines() {
        if let Some(command) = line.strip_prefix("  cellfs ") {
            server.cli(&Vec::from_iter(command.split(' ')));
        }
    }
    fs::remove_file(server.at("new.bin")).expect("removed");
    commit(&server);

    let export = lab.path("export");
    server.cli(&["volume", "export", export.to_str().expect("UTF-8")]);
    for path in ["film.bin", "saved.bin"] {
        assert!(
            fs::read(export.join(path)).expect("read") == whole,
            "{path}"
        );
    }
    let project = export.join("project");
    git(&project, &["fsck"]);
    assert_eq!(git(&project, &["rev-parse", "HEAD"]), first);
}
