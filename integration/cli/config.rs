//! Stored settings, their origins, and the restrictions that a start keeps.

use super::CliFixture;

fn show(home: &CliFixture, key: &str) -> serde_json::Value {
    let settings = home.json(&["config", "--json"])["settings"].take();
    let mut all = settings.as_array().expect("a list").iter();
    all.find(|setting| setting["key"] == key)
        .expect("a setting")
        .clone()
}

fn describe(home: &CliFixture, key: &str) -> String {
    let setting = show(home, key);
    let text = |field: &str| setting[field].as_str().expect("a text").to_owned();
    format!("{} {}", text("origin"), text("value"))
}

#[test]
fn a_stored_setting_holds_for_each_start_unless_something_overrides_it() {
    let home = CliFixture::new();
    let mnt = home.mnt();
    home.ok(&[
        "config",
        "set",
        "listen=127.0.0.1:9",
        "read-only",
        "yes",
        "zone=attic",
    ]);
    assert!(
        home.ok(&["mount", &mnt, "--name", "n1"])
            .contains("127.0.0.1:9/")
    );
    assert_eq!(
        home.json(&["status", "--json"])["mounts"][0]["read_only"],
        true
    );
    assert_eq!(describe(&home, "listen"), "stored 127.0.0.1:9");
    assert_eq!(describe(&home, "name"), "flag n1");
    assert_eq!(describe(&home, "forward"), "default true");
    home.ok(&["node", "stop"]);

    let file = home.dir.path().join("settings.toml");
    std::fs::write(&file, "zone = 'cellar'").expect("written");
    let mut start = home.command(&[
        "mount",
        &mnt,
        "--listen",
        "127.0.0.1:10",
        "--config",
        file.to_str().expect("text"),
    ]);
    assert!(
        start
            .env("CELLFS_WEIGHT", "1G")
            .output()
            .expect("runs")
            .status
            .success()
    );
    assert_eq!(describe(&home, "listen"), "flag 127.0.0.1:10");
    assert_eq!(describe(&home, "weight"), "variable 1G");
    assert_eq!(describe(&home, "zone"), "file cellar");
    assert_eq!(describe(&home, "name"), "stored n1");
    assert!(
        home.run(&["config", "set", "zone=garden"])
            .err
            .contains("takes precedence")
    );
    home.ok(&["config", "unset", "name"]);
    assert_eq!(show(&home, "name")["running"], "n1");

    home.ok(&["node", "stop"]);
    assert_eq!(describe(&home, "listen"), "flag 127.0.0.1:10");
    home.ok(&["config", "set", "listen=127.0.0.1:9"]);
    assert_eq!(describe(&home, "listen"), "stored 127.0.0.1:9");
    assert_eq!(show(&home, "name")["origin"], "default");
}

#[test]
fn a_setting_with_which_no_node_could_start_is_not_stored() {
    let home = CliFixture::new();
    for wrong in [
        "listen=nowhere",
        "upload-rate=fast",
        "forward=perhaps",
        "keep=some",
        "tls-cert=/c",
        "log=a=b=c",
        "lisen=:1",
    ] {
        let output = home.run(&["config", "set", "zone=attic", wrong]);
        assert_eq!(output.code, 2, "{wrong}: {}", output.err);
    }
    assert_eq!(show(&home, "zone")["origin"], "default");
}

#[test]
fn a_secret_is_neither_shown_nor_recorded() {
    let home = CliFixture::new();
    let secret = "a-secret-of-more-than-20-characters";
    home.ok(&["serve", "--secret", secret]);
    assert_eq!(describe(&home, "secret"), "variable (hidden)");
    let record = std::fs::read(home.state.join("last-start")).expect("a record");
    assert!(!String::from_utf8_lossy(&record).contains(secret));
}

#[test]
fn a_restricting_flag_holds_until_it_is_lifted() {
    let home = CliFixture::new();
    let mnt = home.mnt();
    let start = |flags: &str| {
        let flags = Vec::from_iter(flags.split_whitespace());
        let output = home.run(&[&["mount", &mnt], &flags[..]].concat());
        assert_eq!(output.code, 0, "{}", output.err);
        let keys = [
            "listen",
            "read-only",
            "upload-rate",
            "before-accept",
            "plain-http",
        ];
        let values = keys.map(|key| describe(&home, key)).join(", ");
        home.ok(&["node", "stop"]);
        (values, output.err)
    };
    let (_, said) = start(
        "--listen 127.0.0.1:9 --read-only --upload-rate 100K --before-accept hush --plain-http",
    );
    assert_eq!(said, "");

    for _ in 0..2 {
        let (values, said) = start("");
        assert_eq!(
            values,
            "flag 127.0.0.1:9, flag true, flag 100K, flag hush, default false"
        );
        for lifting in [
            "--listen=:9",
            "--read-only=false",
            "--upload-rate=none",
            "--before-accept=true",
        ] {
            assert!(said.contains(&format!("(lifted by {lifting})")), "{said}");
        }
        assert!(!said.contains("hush"), "{said}");
    }

    home.ok(&["config", "unset", "read-only"]);
    assert_eq!(
        start("--listen=:9 --upload-rate=none --before-accept=true").1,
        ""
    );
    let (values, said) = start("");
    assert!(
        !values.contains("flag") && said.is_empty(),
        "{values} {said}"
    );
}

#[test]
fn the_flag_that_lifts_read_only_also_lifts_its_mount_option() {
    let home = CliFixture::new();
    let mnt = home.mnt();
    home.ok(&["mount", &mnt, "-o", "ro"]);
    home.ok(&["node", "stop"]);
    assert_eq!(home.run(&["mount", &mnt, "--read-only=false"]).err, "");
    assert_eq!(describe(&home, "options"), "default none");
}

#[test]
fn no_variable_and_no_key_of_a_file_is_kept() {
    let home = CliFixture::new();
    let mnt = home.mnt();
    let file = home.dir.path().join("settings.toml");
    std::fs::write(&file, "read-only = true").expect("written");
    let mut start = home.command(&["mount", &mnt, "--config", file.to_str().expect("text")]);
    let output = start.env("CELLFS_UPLOAD_RATE", "1M").output();
    assert!(output.expect("runs").status.success());
    home.ok(&["node", "stop"]);

    assert_eq!(home.run(&["mount", &mnt]).err, "");
    assert_eq!(describe(&home, "read-only"), "default false");
    assert_eq!(describe(&home, "upload-rate"), "default none");
}
