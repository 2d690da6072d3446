//! Huge malformed bodies, sent to each route that parses its body.

use harness::TestCluster;

use harness::curl::CurlClient;

const BODY_BYTES: usize = 100 << 20;

#[needs::fuse]
#[test]
fn no_parser_keeps_a_huge_malformed_body_in_memory() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let client = CurlClient::writer(&node);
    let lfs = "application/vnd.git-lfs+json";
    let fetch = "application/x-git-upload-pack-request";
    let push = "application/x-git-receive-pack-request";
    let form = "application/x-www-form-urlencoded";
    let routes = [
        ("/cell.git/info/lfs/objects/batch", lfs),
        ("/cell.git/info/lfs/locks", lfs),
        ("/cell.git/info/lfs/locks/verify", lfs),
        ("/cell.git/git-upload-pack", fetch),
        ("/cell.git/git-receive-pack", push),
        ("/v1/hooks/cell", "application/json"),
        ("/-/start/sign-in", form),
    ];
    let (_, peak_before) = node.memory_mib();

    // As a tree of JSON values, the first body would take sixteen times its length.
    for piece in ["[0],", "0005x"] {
        let body = "[".to_owned() + &piece.repeat(BODY_BYTES / piece.len());
        for (target, media_type) in routes {
            let header = format!("Content-Type: {media_type}");
            let request = format!("POST {target}");
            // The node may close the connection before curl has read the answer.
            if let Some(reply) = client.try_send(&request, &[&header], Some(body.as_bytes())) {
                assert!((400..500).contains(&reply.status), "{target}: {reply:?}");
            }
            let (_, peak) = node.memory_mib();
            assert!(
                peak < peak_before + 80,
                "{target}: {peak_before} MiB, then {peak}"
            );
        }
    }

    let header = format!("Content-Type: {push}");
    let refusal = client.send("POST /new.git/git-receive-pack", &[&header], Some(b"junk!"));
    assert_eq!(refusal.status, 400);
    client.get("/v1/files/new/").expect(404);
}
