//! The output of the commands for large-file placement.

use super::CliFixture;

#[test]
fn placement_commands_print_text_and_json() {
    let home = CliFixture::new();
    home.ok(&["mount", &home.mnt()]);
    let at = ["--volume", "cell", "media/film"];
    let ask = |verb: &str| home.ok(&[&["copies", verb][..], &at].concat());
    assert!(ask("pin").contains("1 large file, 4.8 MiB of 19.1 MiB here"));
    assert!(ask("unpin").contains("1 large file"));
    let result = home.run(&[&["copies", "drop"][..], &at].concat());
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
        home.ok(&["node", "scrub"])
            .contains("cell    3.7 GiB  2.0      2 chunks, which")
    );
    assert_eq!(
        home.json(&["node", "scrub", "--json"])["scrub"][0]["damaged"],
        2
    );
    let told = home.ok(&["node", "tags", "--set", "ssd,berlin"]);
    assert!(told.contains("tagged  ssd, berlin  this node"), "{told}");
    assert_eq!(
        home.json(&["node", "tags", "--json"])["nodes"][0]["us"],
        true
    );
    assert_eq!(home.run(&["node", "tags", "--clear", "--set", "a"]).code, 2);
}
