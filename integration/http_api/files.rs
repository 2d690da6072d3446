//! Reading and changing files, and what the folder, git and the log show of it.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::process::Command;

use harness::{TestCluster, run};
use testkit::fresh_noise;

use harness::curl::CurlClient;

#[slow]
#[needs::fuse]
#[test]
fn a_write_is_a_change_of_the_folder_by_its_token() {
    let lab = TestCluster::new();
    let [a, b]: [_; 2] = lab.cell(2).try_into().expect("two");
    let mut client = CurlClient::writer(&a);
    client.token = a.cli(&["token", "create", "ci", "--rights", "write"]);
    assert!(!a.at("users/17").exists());
    let first = client.send("POST users/17", &[], Some(b"one")).expect(201);
    assert_eq!(a.read("users/17"), "one");
    assert_eq!(first.header("cellfs-replicas"), "1/2");
    assert_eq!(first.header("cellfs-node"), a.id);
    assert!(first.header("server-timing").contains("total;dur="));
    let second = client.put("users/17?consistency=all", "two").expect(200);
    let remote = CurlClient::reader(&b).get("users/17").expect(200);
    assert_eq!(
        (remote.text().as_str(), remote.header("etag")),
        ("two", second.header("etag"))
    );
    b.wait_for("users/17", "two");

    for log in [&["log", "--json"][..], &["log", "--json", "users/17"]] {
        let log: serde_json::Value = serde_json::from_str(&b.cli(log)).expect("JSON");
        assert_eq!(log["log"][0]["author"], "ci");
        assert_eq!(log["log"][0]["id"], second.header("cellfs-version"));
    }
    let clone = lab.path("clone");
    run(Command::new("git")
        .args(["clone", "-q", &b.url("cell")])
        .arg(&clone));
    run(Command::new("git")
        .current_dir(&clone)
        .args(["fsck", "--strict"]));
    assert_eq!(fs::read(clone.join("users/17")).expect("cloned"), b"two");

    for past in [
        first.header("cellfs-version"),
        first.header("etag").trim_matches('"'),
    ] {
        assert_eq!(
            client
                .get(&format!("users/17?at={past}"))
                .expect(200)
                .text(),
            "one"
        );
    }
    client.get("users/17?at=2001-01-01").expect(404);
    client.get("users/17?at=whenever").expect(400);
    for round in 0..20 {
        a.write("users/17", round.to_string());
        assert_eq!(client.get("users/17").text(), round.to_string());
    }
    fs::remove_file(a.at("users/17")).expect("removed");
    client.get("users/17").expect(404);
}

#[slow]
#[needs::fuse]
#[test]
fn ranges_and_conditions_hold_for_small_and_large_files() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    for (name, len, media_type) in [
        ("a.txt", 100, "text/plain"),
        ("b.PNG", 300_000, "image/png"),
        ("c", 5 << 20, "application/octet-stream"),
    ] {
        let bytes = fresh_noise(len);
        let put = &format!("PUT {name}");
        let get = &format!("GET {name}");
        let write =
            |header: &str| client.send(put, &[header, "Transfer-Encoding: chunked"], Some(&bytes));
        write("If-Match: *").expect(412);
        let etag = write("If-None-Match: *")
            .expect(201)
            .header("etag")
            .to_owned();
        write("If-None-Match: *").expect(412);
        assert!(fs::read(a.at(name)).expect("written") == bytes && client.call(get).body == bytes);
        let head = client.call(&format!("HEAD {name}")).expect(200);
        assert_eq!(head.header("content-length"), len.to_string());
        assert_eq!(head.header("content-type"), media_type);
        let read = |headers: &[&str]| client.send(get, headers, None);
        assert_eq!(read(&["Range: bytes=3-6"]).expect(206).body, bytes[3..7]);
        assert_eq!(
            read(&["Range: bytes=-2"]).expect(206).body,
            bytes[len - 2..]
        );
        read(&[&format!("Range: bytes={len}-")]).expect(416);
        read(&["Range: bytes=3-6", "If-Range: \"old\""]).expect(200);
        read(&[&format!("If-None-Match: \"x\", W/{etag}")]).expect(304);
        read(&[&format!(
            "If-Modified-Since: {}",
            head.header("last-modified")
        )])
        .expect(304);
        read(&["If-Match: \"x\""]).expect(412);
        write(&format!("If-Match: {etag}")).expect(200);
        write(&format!("If-Match: {etag}")).expect(412);
        let stale = format!("If-Match: {etag}");
        client
            .send(&format!("DELETE {name}"), &[&stale], None)
            .expect(412);
    }
    client.put(".gitattributes", "*.bin large=1kb").expect(201);
    client.put("small.bin", fresh_noise(2000)).expect(201);
    assert!(a.cli(&["info", "small.bin"]).contains("kept, because"));
    assert_eq!(client.put("empty", "").expect(201).json()["path"], "empty");
    assert_eq!(client.get("empty").expect(200).body, b"");
}

#[needs::fuse]
#[test]
fn directories_are_made_renamed_copied_and_deleted() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    client.call("POST home?mkdir").expect(201);
    client.call("POST home?mkdir").expect(200);
    chown(a.at("home"), Some(7), Some(8)).expect("chown");
    client.put("home/d/run", "1").expect(201);
    fs::set_permissions(a.at("home/d/run"), fs::Permissions::from_mode(0o4750)).expect("chmod");
    symlink("../..", a.at("home/d/up")).expect("a link");
    client.put("home/d/run", "2").expect(200);
    let file = fs::metadata(a.at("home/d/run")).expect("written");
    assert_eq!((file.uid(), file.gid(), file.mode()), (7, 8, 0o100_750));
    assert_eq!(client.get("home/d/up").expect(200).text(), "../..");
    client.get("home/d/up/home").expect(404);
    client.call("POST home?copy-to=/x/copy").expect(201);
    client.call("POST home/d?rename-to=home/e").expect(201);
    client.put("other", "3").expect(201);
    for (request, status) in [
        ("PUT home/e/up/escape", 409),
        ("PUT other/below", 409),
        ("PUT home", 409),
        ("PUT new/", 409),
        ("PUT .cellfs/x", 403),
        ("DELETE home", 409),
        ("DELETE ?recursive", 403),
        ("DELETE missing/file", 404),
        ("POST other?mkdir", 409),
        ("POST missing?rename-to=y/z", 404),
        ("POST home?rename-to=home/e/inner", 409),
        ("POST home?copy-to=x", 409),
        ("POST other?rename-to=home/e/run&overwrite=false", 409),
        ("POST other?mkdir&copy-to=y", 400),
        ("GET /v1/files/nowhere/", 404),
        ("POST /v1/files/fresh?mkdir", 201),
        ("PUT /v1/files/fresh/key", 201),
        ("POST other?rename-to=home/e/run", 200),
    ] {
        assert_eq!(client.call(request).status, status, "{request}");
    }
    assert_eq!([a.read("home/e/run"), a.read("x/copy/d/run")], ["3", "2"]);
    fs::hard_link(a.at("home/e/run"), a.at("home/twin")).expect("a link");
    client.put("home/twin", "4").expect(200);
    assert_eq!(a.read("home/e/run"), "4");
    client.call("DELETE home?recursive").expect(200);
    let a = a.kill().start();
    let found = run(Command::new("find").current_dir(a.dir()));
    let mut found: Vec<_> = found.lines().collect();
    found.sort_unstable();
    assert_eq!(
        found,
        [
            ".",
            "./x",
            "./x/copy",
            "./x/copy/d",
            "./x/copy/d/run",
            "./x/copy/d/up"
        ]
    );
}

#[slow]
#[needs::fuse]
#[test]
fn names_pass_unchanged_and_bad_requests_change_nothing() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    let names: [(&str, &[u8]); 6] = [
        ("%252F", b"%2F"),
        ("a%20b+c", b"a b+c"),
        ("q%3F%23", b"q?#"),
        ("x%0D%0AMarker:%201", b"x\r\nMarker: 1"),
        ("%C3%A9", "é".as_bytes()),
        ("%FF", b"\xff"),
    ];
    for (encoded, name) in names {
        let replies = [client.put(encoded, name).expect(201), client.get(encoded)];
        assert!(
            replies[1].body == name && replies.iter().all(|reply| !reply.head.contains("Marker"))
        );
        assert_eq!(
            fs::read(a.at(OsStr::from_bytes(name))).expect("written"),
            name
        );
    }
    let keys = serde_json::json!(["%2F", "a b+c", "q?#", "x\r\nMarker: 1", "é", [255]]);
    let long = "n".repeat(256);
    let deep = "d/".repeat(2048);
    for (target, status) in [
        ("a/../b", 400),
        ("%2E%2E/b", 400),
        ("a%2Fb", 400),
        ("a//b", 400),
        ("a%00", 400),
        ("100%", 400),
        ("a?consistency=most", 400),
        ("a?consistancy=all", 400),
        ("a?consistency=2", 400),
        ("a?timeout=5", 400),
        ("a?rename-to=../b", 400),
        ("a?subpath=../b", 400),
        (&long, 414),
        (&format!("{deep}f"), 414),
    ] {
        client
            .send(&format!("POST {target}"), &[], Some(b"x"))
            .expect(status);
    }
    for (header, status) in [
        ("Content-Length: 2000000000000", 413),
        ("Content-Encoding: gzip", 415),
        ("Content-Range: bytes 0-0/9", 400),
    ] {
        client.send("PUT a", &[header], Some(b"x")).expect(status);
    }
    assert!(
        client
            .call("PATCH a")
            .expect(405)
            .header("allow")
            .contains("PUT")
    );
    CurlClient::reader(&a)
        .put("a", fresh_noise(1 << 20))
        .expect(403);
    let basic = data_encoding::BASE64.encode(format!("me:{}", client.token).as_bytes());
    let from_page = [
        &format!("Authorization: Basic {basic}"),
        "Origin: http://example.invalid",
    ];
    client.send("POST a", &from_page, Some(b"x")).expect(403);
    client.send("GET %FF", &from_page, None).expect(200);
    client
        .send("GET %FF", &["Authorization: Bearer wrong"], None)
        .expect(401);
    assert_eq!(client.get("?keys-only").json()["keys"], keys);
    // The longest path is also the deepest.
    let deepest = format!("{}f", "d/".repeat(2047));
    client.put(&deepest, "deep").expect(201);
    assert_eq!(
        client.get("?keys-only&recursive&prefix=d").json()["keys"][0],
        deepest
    );
    client.call("DELETE d?recursive").expect(200);
}
