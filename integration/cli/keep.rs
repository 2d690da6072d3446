//! The output of the commands for large-file placement.

use super::CliFixture;

#[test]
fn placement_commands_print_text_and_json() {
    let home = CliFixture::new();
    home.ok(&["mount", &home.mnt()]);
    let at = ["--volume", "cell", "media/film"];
    let ask = |verb: &str| home.ok(&[&[verb][..], &at].concat());
    let told = ask("where");
    for part in [
        "media/film  19.1 MiB",
        "a (4.8 MiB of 19.1 MiB, not kept), b (all)",
        "and 2 more",
        "unreachable: c",
    ] {
        assert!(told.contains(part), "{told}");
    }
    let told = ask("why");
    for part in [
        "it is not to be kept here: --keep pinned",
        "not all of it is here; content is fetched",
    ] {
        assert!(told.contains(part), "{told}");
    }
    let told = home.json(&[&["where", "--json"][..], &at].concat());
    assert_eq!(told["files"][0]["nodes"][1]["keeps"], true);
    assert_eq!(told["files"][0]["path"], "media/film");
    assert!(ask("pin").contains("1 large file, 4.8 MiB of 19.1 MiB here"));
    assert!(ask("unpin").contains("1 large file"));
    let result = home.run(&[&["drop"][..], &at].concat());
    assert_eq!(result.code, 1);
    assert!(
        result.out.contains("stays: media/film: 0 other nodes have"),
        "{}",
        result.out
    );
    assert!(
        result.err.contains("1 file stays on this node for now"),
        "{}",
        result.err
    );
    assert!(result.err.contains("cellfs copies pin"), "{}", result.err);
    assert!(
        home.ok(&["scrub"])
            .contains("cell    3.7 GiB  2.0      2 chunks, which")
    );
    assert_eq!(home.json(&["scrub", "--json"])["scrub"][0]["damaged"], 2);
    let told = home.ok(&["tags", "--set", "ssd,berlin"]);
    assert!(told.contains("tagged  ssd, berlin  this node"), "{told}");
    assert_eq!(home.json(&["tags", "--json"])["nodes"][0]["us"], true);
    assert_eq!(home.run(&["tags", "--clear", "--set", "a"]).code, 2);
}
