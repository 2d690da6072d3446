//! A hidden file stays hidden in the trash, and while its `.gitignore` is missing, whichever way that went.

use harness::git::git;
use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, wait_until};

use super::{clone, pull, push, write};

fn find_warning(node: &RunningNode) -> String {
    let mut warnings = node.status().warnings.into_iter();
    let warning = warnings.find(|warning| warning.contains("stay out of clones"));
    warning.unwrap_or_default()
}

#[needs::fuse]
#[test]
fn only_a_new_gitignore_releases_the_files_of_a_missing_one() {
    let lab = TestCluster::new();
    let mut node = lab.first("a");
    let cases = ["deleted", "folder", "nested", "reused", "swapped"];
    sh(node.dir(), "echo x.log >.gitignore; echo log >x.log");
    write(node.dir(), "other/.gitignore", "unrelated\n");
    for case in cases {
        write(&node.at(case), ".gitignore", format!("# {case}\n.env\n"));
        write(&node.at(case), "main", case);
        write(&node.at(case), "sub/.env", "SECRET");
    }
    let expect_warning = |node: &RunningNode| {
        let is_named = |case| find_warning(node).contains(&format!("{case}/sub/.env"));
        wait_until(SOON, || cases.iter().all(is_named), || find_warning(node));
    };
    let work = clone(&lab, &node, "work");
    sh(
        &work,
        "rm deleted/.gitignore
         mv nested x; mkdir nested; mv x nested/v1
         mv reused new; mkdir reused; echo moved >reused/README
         mv swapped x; mv other swapped; mv x other",
    );
    push(&work);
    sh(node.dir(), "rm folder/.gitignore");
    expect_warning(&node);

    node.write(".gitignore", "# nothing\n");
    assert!(!pull(&node, &work).contains(".env"));
    node = node.stop().start();
    expect_warning(&node);
    assert!(!find_warning(&node).contains("x.log"));
    let work = clone(&lab, &node, "second");
    assert!(!git(&work, &["log", "--all", "-p", "-m"]).contains("SECRET"));

    sh(
        node.dir(),
        "touch deleted/.gitignore; echo .env >folder/.gitignore; mv nested/sub nested/v1
         rm reused/sub/.env; echo /swapped/sub >.gitignore",
    );
    let files = pull(&node, &work);
    assert!(
        files.contains("deleted/sub/.env") && files.contains("x.log"),
        "{files}"
    );
    assert_eq!(files.matches(".env").count(), 1, "{files}");
    assert_eq!(find_warning(&node), "");
}

#[needs::fuse]
#[test]
fn a_pattern_that_follows_a_push_does_not_release_the_file_that_stays() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    write(node.dir(), ".gitignore", "/old/.env\n");
    write(node.dir(), "old/main", "text");
    write(node.dir(), "old/.env", "SECRET");
    let work = clone(&lab, &node, "work");
    sh(
        &work,
        "mkdir old/v1; mv old/main old/v1; echo /old/v1/.env >.gitignore",
    );
    push(&work);

    assert!(!pull(&node, &work).contains(".env"));
    assert!(find_warning(&node).contains("old/.env"));
    node.write(".gitignore", "# nothing\n");
    assert!(pull(&node, &work).contains("old/.env"));
}

#[needs::fuse]
#[test]
fn a_pattern_that_moves_into_another_file_does_not_release_the_file_that_stays() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    write(node.dir(), ".gitignore", "/old/.env\n");
    write(node.dir(), "old/main", "text");
    write(node.dir(), "old/.env", "SECRET");
    let work = clone(&lab, &node, "work");
    sh(
        &work,
        "mkdir old/v1; mv old/main old/v1; echo .env >old/v1/.gitignore; : >.gitignore",
    );
    push(&work);

    assert!(!pull(&node, &work).contains(".env"));
    assert!(find_warning(&node).contains("old/.env"));
    node.write(".gitignore", "# nothing\n");
    assert!(pull(&node, &work).contains("old/.env"));
}

#[needs::fuse]
#[test]
fn clones_get_no_trash() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    write(
        node.dir(),
        ".gitattributes",
        "* clone-ignored\n.env -clone-ignored\n",
    );
    write(node.dir(), "app/.gitignore", ".env\n");
    write(node.dir(), "Trash/kept", "an ordinary directory");
    let work = clone(&lab, &node, "work");
    for trash in [
        ".Trash-0",
        ".Trash/0",
        "home/.local/share/Trash",
        "data/Trash",
        ".trash",
    ] {
        write(node.dir(), "app/.env", "SECRET");
        write(
            node.dir(),
            &format!("{trash}/info/key.trashinfo"),
            "Path=app/SECRET",
        );
        node.cli(&["sync"]);
        sh(
            node.dir(),
            &format!("mkdir {trash}/files; mv app/.env {trash}/files/key"),
        );
        pull(&node, &work);
    }
    assert!(!git(&work, &["log", "--all", "-p", "-m"]).contains("SECRET"));
    assert_eq!(
        git(&work, &["ls-files"]).trim(),
        ".gitattributes\nTrash/kept\napp/.gitignore"
    );
    assert_eq!(find_warning(&node), "");

    // A push leaves the trash alone, and a file that is put back is judged by its place again.
    write(&work, "app/main", "code");
    push(&work);
    sh(
        node.dir(),
        "mv .Trash-0/files/key app/.env; mv .Trash/0/files/key public",
    );
    pull(&node, &work);
    assert!(work.join("public").exists() && !work.join("app/.env").exists());
}

#[needs::fuse]
#[test]
fn no_way_through_a_trash_reveals_a_file_or_holds_back_an_ordinary_one() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(
        node.dir(),
        "mkdir -p app data/Trash/files data/Trash/info Trash; touch data/Trash/info/key.trashinfo; \
         echo key >app/.gitignore; echo SECRET >app/key; echo 1 >doc; echo 2 >junk",
    );
    let work = clone(&lab, &node, "work");
    let take_steps = |steps: &[&str]| {
        for step in steps {
            sh(node.dir(), step);
            pull(&node, &work);
        }
    };
    write(&work, ".trash/key", "pushed");
    push(&work);
    take_steps(&[
        "cp app/key .trash/key",
        // A trash loses its information files before it is emptied.
        "cp app/key data/Trash/files/key",
        "rm data/Trash/info/key.trashinfo",
        "mkdir data/Trash/expunged; mv data/Trash/files/key data/Trash/expunged/1",
        "mv doc .trash/doc; rm junk",
    ]);
    node.cli(&["volume", "purge", "--volume", "cell", "junk", "--yes"]);
    let work = clone(&lab, &node, "purged");
    sh(node.dir(), "mv .trash/doc doc");
    pull(&node, &work);
    assert!(work.join("doc").exists());

    for step in [
        "mv app/key .trash/secret",
        "rm app/.gitignore",
        "echo example >app/key",
        "mv app/key .trash/example",
        "mv .trash/secret app/key",
    ] {
        sh(node.dir(), step);
        pull(&node, &work);
    }
    assert!(!git(&work, &["log", "--all", "-p", "-m"]).contains("SECRET"));
}

#[needs::fuse]
#[test]
fn a_copy_out_of_the_trash_is_judged_like_a_move() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(
        node.dir(),
        "mkdir -p app .Trash-0/files; echo .env >.gitignore; echo SECRET 1 >.env; echo SECRET 2 >app/.env; echo code >app/main",
    );
    let work = clone(&lab, &node, "work");
    for step in [
        "mv .env .Trash-0/files/.env.2; mv app .Trash-0/files",
        "rm .gitignore",
        "cp .Trash-0/files/.env.2 .env; cp -r .Trash-0/files/app .",
        "rm -r .Trash-0",
    ] {
        sh(node.dir(), step);
        pull(&node, &work);
    }
    assert!(find_warning(&node).contains("app/.env"));

    sh(node.dir(), "echo .env >.gitignore");
    pull(&node, &work);
    assert!(work.join("app/main").exists());
    assert!(!git(&work, &["log", "--all", "-p", "-m"]).contains("SECRET"));
}

#[needs::fuse]
#[test]
fn neither_a_save_nor_a_restore_reveals_a_file_whose_gitignore_is_missing() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    write(node.dir(), "app/.gitignore", ".env\nkeys/\n");
    write(node.dir(), "app/sub/main", "code");
    node.cli(&["sync"]);
    write(node.dir(), "app/sub/.env", "SECRET 1\n");
    write(node.dir(), "app/sub/keys/first", "SECRET");
    let work = clone(&lab, &node, "work");
    // Each step is a commit of its own.
    for step in [
        "rm ../.gitignore",
        "mv .env .env~",
        "echo SECRET 2 >.env",
        "cp .env .env.~1~",
        "rm .env~ .env.~1~",
        "mkdir keys/new; echo SECRET >keys/new/second",
        "echo SECRET 3 >sedAb3xYz",
        "mv sedAb3xYz .env",
        "rm .env",
    ] {
        sh(&node.at("app/sub"), step);
        node.cli(&["sync"]);
        if !step.contains(">sed") {
            pull(&node, &work);
        }
    }

    let restore = |path| node.try_cli(&["restore", path, "--volume", "cell"]);
    let refusal = restore("app/sub/.env");
    assert!(
        String::from_utf8_lossy(&refusal.stderr).contains("is missing"),
        "{refusal:?}"
    );
    for path in ["app/.gitignore", "app/sub/.env"] {
        assert!(restore(path).status.success(), "{path}");
    }
    assert_eq!(node.read("app/sub/.env"), "SECRET 3\n");
    pull(&node, &work);
    assert!(!git(&work, &["log", "--all", "-p", "-m"]).contains("SECRET"));
}

#[needs::fuse]
#[test]
fn a_file_returns_from_the_trash_as_hidden_as_it_was() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    for dir in ["alone", "whole", "kept"] {
        write(&node.at(dir), ".gitignore", ".env\n");
        write(&node.at(dir), "main", dir);
        node.cli(&["sync"]);
        write(&node.at(dir), ".env", format!("SECRET {dir}"));
    }
    let work = clone(&lab, &node, "work");
    let take_steps = |steps: &[&str]| {
        for step in steps {
            sh(
                node.dir(),
                &format!("files=.Trash-0/files; mkdir -p $files; {step}"),
            );
            pull(&node, &work);
        }
    };
    take_steps(&["mv kept $files", "mv $files/kept ."]);
    take_steps(&["mv kept $files"]);
    sh(node.dir(), "mv .Trash-0/files/kept .");
    node.cli(&["sync"]);
    take_steps(&["cp kept/main kept/main.bak"]);
    assert!(work.join("kept/main").exists() && work.join("kept/main.bak").exists());
    assert_eq!(find_warning(&node), "");

    take_steps(&[
        "mv alone/.env $files",
        "mv alone/.gitignore $files",
        "mv $files/.env alone",
    ]);
    take_steps(&[
        "rm whole/.gitignore",
        "mv whole $files",
        "mv $files/whole .",
    ]);
    let warning = find_warning(&node);
    assert!(
        warning.contains("alone/.env") && warning.contains("whole/.env"),
        "{warning}"
    );
    take_steps(&["mv $files/.gitignore alone; echo .env >whole/.gitignore"]);
    assert!(work.join("whole/main").exists() && work.join("alone/.gitignore").exists());
    assert!(!git(&work, &["log", "--all", "-p", "-m"]).contains("SECRET"));
}
