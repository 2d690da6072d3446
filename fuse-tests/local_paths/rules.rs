//! A `.cellfsignore` in an unusual form either works or refuses new entries.

use std::fs;
use std::io::ErrorKind;

use harness::TestCluster;
use harness::shell::sh;

use super::wait_for_warning;

#[needs::fuse]
#[needs::programs("iconv")]
#[test]
fn rules_are_read_in_every_form_or_refuse_new_entries() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(
        node.dir(),
        r"mkdir cr link utf16 mixed dangling
          printf 'x\r*.env\r' >cr/.cellfsignore
          echo '*.env' >link/.gitignore; ln -s .gitignore link/.cellfsignore
          printf '*.env\r\n' | iconv -t UTF-16 | tee utf16/.cellfsignore >mixed/.cellfsignore
          echo '*.key' >>mixed/.cellfsignore; ln -s absent dangling/.cellfsignore
          touch cr/a.env link/a.env utf16/a.env",
    );
    assert_eq!(
        node.cli(&["volume", "ignore"]),
        "cr/a.env\nlink/a.env\nutf16/a.env"
    );
    for dir in ["mixed", "dangling"] {
        let secret = node.at(format!("{dir}/a.key"));
        let error = fs::write(&secret, "").expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        wait_for_warning(
            &node,
            &format!("{dir}/.cellfsignore: nothing can be created"),
        );
        sh(
            &node.at(dir),
            "echo '*.key' >.cellfsignore.new; mv .cellfsignore.new .cellfsignore; touch a.key",
        );
        assert!(
            node.cli(&["volume", "ignore"])
                .contains(&format!("{dir}/a.key"))
        );
    }
    node.wait_committed();
    assert_eq!(node.status().warnings, [""; 0]);
}
