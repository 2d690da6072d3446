//! What a directory remembers, and the adoption of a further directory.

use harness::TestCluster;

use super::assert_contains;
use super::machine::BareMachine;

#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn a_directory_comes_back_with_its_volume_and_its_options() {
    let lab = TestCluster::new();
    let [machine] = BareMachine::start_all(&lab, ["desktop"]);
    machine.refuse("cellfs mount", "no folder has been mounted yet");
    machine.run("cellfs mount Lost --state state; cellfs node stop --state state; rmdir Lost");
    machine.refuse("cellfs mount --state state", "no folder could be mounted");
    let first = machine.run_on_terminal("cellfs mount Documents", "");
    assert_contains(&first.text, &["which shows the volume cell"]);
    assert_eq!(machine.run("cellfs node tickets"), "no tickets");

    machine
        .run("touch Documents/diary; cellfs mount Work --volume work -o noexec; touch Work/plan");
    machine.run("cellfs mount Gone; cellfs node stop; rmdir Gone; touch Work/hidden");
    let said = machine.run("cellfs mount");
    assert_contains(
        &said,
        &["Mounted ~/Work.", "~/Gone does not exist any more"],
    );
    assert_eq!(
        machine.run("ls Work; findmnt -no OPTIONS Work | grep -o noexec"),
        "plan\nnoexec"
    );

    // Each directory keeps its volume in any order.
    machine.run("cellfs node stop; cellfs mount Work; cellfs mount Documents");
    assert_eq!(
        machine.run("ls Documents Work | xargs"),
        "Documents: diary Work: plan"
    );
    machine.run(
        "cellfs umount Documents; cellfs mount Documents --volume work; test -e Documents/plan",
    );
    machine.refuse("cellfs mount --adopt", "--adopt needs a directory");

    // A token or an address without `--volume` is for the folder of the working directory.
    machine.run("cellfs umount Documents; cellfs mount Documents --volume cell");
    for (dir, volume) in [("Documents", "cell"), ("Work", "work")] {
        let url = machine.run(&format!("(cd {dir}; cellfs volume url)"));
        assert_contains(&url, &[&format!("/{volume}.git")]);
        let token = machine.run(&format!("(cd {dir}; cellfs token create {volume} --json)"));
        assert_contains(
            &token.replace(' ', ""),
            &[&format!(r#""volume":"{volume}""#)],
        );
    }

    // A new directory in the place of a removed one does not inherit its volume.
    machine.run("sleep 0.1; mkdir Gone; touch Gone/private");
    machine.refuse("cellfs mount Gone --adopt", "--volume Gone");
}

#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn a_further_directory_is_mixed_with_another_only_on_request() {
    let lab = TestCluster::new();
    let [desktop, laptop] = BareMachine::start_all(&lab, ["desktop", "laptop"]);
    desktop.run("for dir in Documents Music Photos Extra; do mkdir $dir; touch $dir/in-$dir; done");
    desktop.run("cellfs mount Documents --adopt --listen 127.0.0.1:3901");
    let both = "`cellfs mount ~/Music --adopt --volume Music --state /var/lib/cellfs`; to mix them";
    desktop.refuse("cellfs mount Music --adopt", both);
    desktop.refuse("CELLFS_VOLUME=cell cellfs mount Music --adopt", both);
    desktop.run("cellfs mount Music");
    desktop.refuse("cellfs mount Music --adopt", "cellfs umount ~/Music");
    desktop.run("cellfs umount Music; cellfs mount Music --adopt --volume Music");

    let offered = desktop.run_on_terminal("cellfs mount Photos", "y\n");
    assert_contains(
        &offered.text,
        &["a volume of their own, Photos?", "Adopted 1 file"],
    );
    desktop.run("cellfs mount Extra --adopt --volume cell");
    desktop.run("cellfs umount Documents; touch Documents/late; cellfs mount Documents --adopt");
    assert_eq!(
        desktop.run("ls Documents Music Photos | xargs"),
        "Documents: in-Documents in-Extra late Music: in-Music Photos: in-Photos"
    );

    let line = format!(
        "cellfs mount Music --listen 127.0.0.1:3902 --join {}",
        desktop.invite("")
    );
    let asked = laptop.run_on_terminal(&line, "Music\n");
    assert_contains(&asked.text, &["these volumes: Music, Photos, cell."]);
    laptop.run("soon 'test -e Music/in-Music'");
}

#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn a_start_keeps_the_options_of_its_directory_and_the_place_of_its_check() {
    let lab = TestCluster::new();
    let [machine] = BareMachine::start_all(&lab, ["desktop"]);
    machine
        .run("mkdir rules; echo 'echo the rule refuses >&2; exit 1' >rules/check; echo text >file");
    machine.run("(cd rules; cellfs mount ../cell -o noexec --before-accept 'sh ./check')");
    let upload = "curl -sS --fail-with-body -T file \"$(cellfs volume url --write | sed 's|cell.git$|v1/files/cell/up|')\"";
    for start in ["cellfs mount cell", "cellfs mount", "cellfs mount cell"] {
        machine.run(&format!("cellfs node stop; {start}"));
        machine.run("findmnt -no OPTIONS cell | grep noexec");
        machine.refuse(upload, "the rule refuses");
    }

    machine.run("cellfs node stop; cellfs mount cell -o exec --before-accept=true");
    machine.run(upload);
    assert!(!machine.run("findmnt -no OPTIONS cell").contains("noexec"));
}
