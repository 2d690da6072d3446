//! Following one operation in the log of a real node.

use harness::copies::LONG;
use harness::{TestCluster, wait_until};

use harness::curl::CurlClient;

#[needs::fuse]
#[test]
fn operations_have_spans_without_secrets() {
    let lab = TestCluster::new();
    let filter = "warn,cellfs::operation=debug";
    let a = lab.node("a").args(["--log", filter]).start();
    let client = CurlClient::writer(&a);
    client.send("GET /-/hidden-key/?link=hidden-link", &[], None);
    client.send("GET /v1/node?hidden-query", &[], None);

    a.write("note", "text");
    a.wait_committed();
    let b = lab.node("b").join(&a.invite(1)).start();
    b.wait_for("note", "text");

    let expected = [
        " command{id=",
        " request{id=",
        "method=GET path=\"/-\"}",
        "method=GET path=\"/v1/node\"}",
    ];
    for span in expected {
        wait_until(LONG, || a.log().contains(span), || a.log());
    }
    assert!(!a.log().contains("hidden"), "{}", a.log());
}
