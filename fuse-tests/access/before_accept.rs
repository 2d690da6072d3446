//! The command of `--before-accept`: its input, and the effect of its verdict.

use harness::git::{commit_all, git, init, rev};
use harness::{SOON, TestCluster, wait_until};
use serde_json::{Value, json};

use super::{assert_git_refused, create_token, git_url, request};

/// Records its input, refuses the word "forbidden", and revokes the token on the word "revoke".
const SCRIPT: &str = r#"
input=$(tee "$CELLFS_STATE/../proposal")
case $input in *revoke*) "$1" token remove ci ;; esac
if commit=$(echo "$input" | grep -o '"new":"[0-9a-f]*' | cut -c8- | grep .); then
    ! git grep forbidden "$commit" --
else
    content=$(echo "$input" | grep -o '"content":"[^"]*' | cut -c12-)
    ! { echo "$input"; cat "${content:-/dev/null}"; } | grep -o forbidden
fi
"#;

#[needs::fuse]
#[test]
fn the_command_sees_a_write_and_may_refuse_it() {
    let cluster = TestCluster::new();
    std::fs::write(cluster.path("check"), SCRIPT).unwrap();
    let program = harness::program();
    let command = format!(
        "sh '{}' '{}'",
        cluster.path("check").display(),
        program.display()
    );
    let node = cluster
        .node("a")
        .args(["--before-accept", &command])
        .start();
    let token = create_token(&node, "ci --rights write");
    let proposal = || -> Value {
        serde_json::from_slice(&std::fs::read(cluster.path("proposal")).unwrap()).unwrap()
    };

    let repo = init(cluster.path("repo"));
    let url = git_url(&node, &token);
    std::fs::write(repo.join("file"), "fine").unwrap();
    let fine = commit_all(&repo, "fine");
    git(&repo, &["push", "-q", &url, "main"]);
    let refs = json!([{ "name": "refs/heads/main", "old": null, "new": fine }]);
    let expected = json!({
        "v": 1, "action": "push", "volume": "cell", "author": "ci", "node": node.id, "refs": refs,
    });
    assert_eq!(proposal(), expected);
    std::fs::write(repo.join("file"), "forbidden").unwrap();
    let refused = commit_all(&repo, "not fine");
    assert_git_refused(&repo, &["push", &url, "main"], "file:forbidden");
    assert_eq!(node.read("file"), "fine");
    assert_eq!(
        rev(&node.repo("cell"), &format!("{refused}^{{commit}}")),
        None
    );

    let send =
        |target: &str, options: &[&str]| request(&node, &token, &format!("/v1/{target}"), options);
    // A name reaches the command only as data.
    assert_eq!(send("files/cell/%24(false)%27", &["-d", "fine"]).0, 201);
    assert_eq!(
        [&proposal()["path"], &proposal()["size"]],
        [&json!("$(false)'"), &json!(4)]
    );
    for (target, options) in [
        ("files/cell/file", &["-d", "forbidden"][..]),
        ("files/cell/file?rename-to=/forbidden", &["-X", "POST"]),
        ("files/cell/file?copy-to=/forbidden", &["-X", "POST"]),
        ("files/cell/forbidden?mkdir", &["-X", "POST"]),
        ("files/cell/forbidden", &["-X", "DELETE"]),
        ("objects", &["-X", "PUT", "-d", "forbidden"]),
    ] {
        let (status, body) = send(target, options);
        let error = serde_json::from_str::<Value>(&body).unwrap()["error"].clone();
        assert_eq!((status, error), (403, json!("forbidden")), "{target}");
    }
    assert!(node.has("file", "fine") && !node.at("forbidden").exists());

    let server = cluster.node("upstream").serve().start();
    let upstream = server.url("cell");
    git(&repo, &["push", "-q", &upstream, "main"]);
    node.cli(&["mirror", "add", &upstream, "--pull"]);
    let is_refused = || node.cli(&["status"]).contains("file:forbidden");
    wait_until(SOON, is_refused, || node.cli(&["status"]));
    assert_eq!(node.read("file"), "fine");

    let words = ["push", &url, "main~:refs/heads/revoke"];
    assert_git_refused(&repo, &words, "revoked during the push");
}
