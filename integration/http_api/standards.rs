//! What stock clients and proxies expect: dates, conditions, forms, charsets, proxies and TLS.

use std::process::Command;
use std::time::Duration;

use harness::{SOON, TestCluster, run, wait_until};
use serde_json::json;
use testkit::fresh_noise;

use harness::curl::CurlClient;

#[needs::fuse]
#[test]
fn last_modified_follows_the_content_of_the_path() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    let next_second = || std::thread::sleep(Duration::from_millis(1100));
    for path in ["old", "old-dir/file"] {
        client.put(path, "old").expect(201);
    }
    next_second();
    let dates = ["file", "dir/file", "future"].map(|path| {
        client.put(path, "new").expect(201);
        client.get(path).header("last-modified").to_owned()
    });
    next_second();
    run(Command::new("touch")
        .args(["-d", "2100-01-01"])
        .arg(a.at("future")));
    a.wait_committed();
    client.call("POST old?rename-to=file").expect(200);
    client.call("DELETE dir?recursive").expect(200);
    client.call("POST old-dir?rename-to=dir").expect(201);
    let statuses = [
        ("file", 200, 412),
        ("dir/file", 200, 412),
        ("future", 304, 200),
    ];
    for ((path, read, write), date) in statuses.into_iter().zip(dates) {
        let send = |method: &str, name: &str| {
            let condition = format!("{name}: {date}");
            client.send(&format!("{method} {path}"), &[&condition], None)
        };
        send("GET", "If-Modified-Since").expect(read);
        send("DELETE", "If-Unmodified-Since").expect(write);
    }
}

#[needs::programs("curl")]
#[test]
fn conditions_apply_to_objects_and_listings() {
    let lab = TestCluster::new();
    let a = lab.node("a").serve().start();
    let client = CurlClient::writer(&a);
    let add = || client.send("PUT /v1/objects", &["If-None-Match: *"], Some(b"x"));
    let added = add().expect(201);
    add().expect(412);
    let etag = added.header("etag");
    let delete = format!("DELETE /v1/objects/{}", etag.trim_matches('"'));
    client.send(&delete, &["If-Match: \"x\""], None).expect(412);
    client
        .send(&delete, &[&format!("If-Match: {etag}")], None)
        .expect(200);
    for (listing, member) in [("/v1/objects", "/v1/objects"), ("", "a")] {
        let known = format!("If-None-Match: {}", client.get(listing).header("etag"));
        let read = |header: &str| client.send(&format!("GET {listing}"), &[header], None);
        read(&known).expect(304);
        read("If-Match: \"x\"").expect(412);
        client.put(member, "y").expect(201);
        read(&known).expect(200);
    }
}

#[needs::programs("curl")]
#[test]
fn forms_store_their_file_and_text_has_its_charset() {
    let lab = TestCluster::new();
    let a = lab.node("a").serve().start();
    let client = CurlClient::writer(&a);
    let submit = |fields: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["-qsS", "--noproxy", "*", "--oauth2-bearer", &client.token]);
        curl.args(fields.iter().flat_map(|field| ["-F", field]));
        curl.arg(format!("http://{}/v1/files/cell/a.txt", client.address));
        run(curl.current_dir(lab.path("")))
    };
    for (content, media_type) in [
        ("Köln".into(), "text/plain; charset=utf-8"),
        ("€".repeat(1_500_000).into(), "text/plain; charset=utf-8"),
        (fresh_noise(200_000), "text/plain"),
    ] {
        std::fs::write(lab.path("upload"), &content).expect("written");
        submit(&["title=x", "file=@upload"]);
        assert!(submit(&["title=x"]).contains("has no file"));
        assert!(submit(&["a=@upload", "b=@upload"]).contains("more than one file"));
        assert!(client.get("a.txt").body == content);
        for request in ["GET a.txt", "HEAD a.txt"] {
            assert_eq!(client.call(request).header("content-type"), media_type);
        }
    }
    let coded = ["Transfer-Encoding: gzip, chunked"];
    client.send("PUT b", &coded, Some(b"x")).expect(501);
    client.send("GET a.txt", &["Host:"], None).expect(400);
}

#[needs::programs("curl")]
#[test]
fn proxied_requests_need_a_token_and_get_public_links() {
    let lab = TestCluster::new();
    let a = lab.node("a").serve().start();
    let client = CurlClient::writer(&a);
    let mut stranger = CurlClient::writer(&a);
    stranger.token = "unknown".to_owned();
    for request in ["GET /v1/status", "GET /v1/health", "GET /metrics"] {
        stranger.call(request).expect(200);
        for header in [
            "Forwarded: for=a",
            "X-Forwarded-Port: 1",
            "X-Real-IP: ::2",
            "Via: 1.1 a",
        ] {
            assert_eq!(stranger.send(request, &[header], None).status, 401);
            client.send(request, &[header], None).expect(200);
        }
    }
    let upload_link = |client: &CurlClient| {
        let objects = json!([{"oid": "1".repeat(64), "size": 1}]);
        let body = json!({"operation": "upload", "objects": objects}).to_string();
        let headers = [
            "Host: a.example",
            "X-Forwarded-Proto: https",
            "Content-Type: application/vnd.git-lfs+json",
        ];
        let request = "POST /cell.git/info/lfs/objects/batch";
        let reply = client.send(request, &headers, Some(body.as_bytes()));
        reply.expect(200).json()["objects"][0]["actions"]["upload"]["href"].to_string()
    };
    assert!(upload_link(&client).contains("https://a.example/cell.git/"));
    let flags = ["--public-url", "https://b.example:8/c/"];
    let b = lab.node("b").serve().args(flags).start();
    assert!(
        b.cli(&["volume", "url"])
            .ends_with("@b.example:8/c/cell.git")
    );
    assert!(upload_link(&CurlClient::writer(&b)).contains("https://b.example:8/c/cell.git/"));
}

#[needs::programs("curl", "openssl")]
#[test]
fn expiring_certificate_is_yellow_until_it_is_renewed() {
    let lab = TestCluster::new();
    let issue = |name: &str, days: u32| {
        let words = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days {days} \
             -subj /CN=a -addext subjectAltName=IP:127.0.0.1 -out {name}.crt -keyout {name}.key"
        );
        run(Command::new("openssl")
            .args(words.split(' '))
            .current_dir(lab.path("")));
        ["crt", "key"].map(|ending| lab.path(&format!("{name}.{ending}")))
    };
    let [cert, key] = issue("old", 3);
    let [new_cert, new_key] = issue("new", 90);
    let flags = [("--tls-cert", &cert), ("--tls-key", &key)];
    let flags = flags.map(|(flag, file)| format!("{flag}={}", file.display()));
    let a = lab.node("a").serve().args(flags).start();
    let client = CurlClient::writer(&a);
    let health = || client.get("/v1/health").text();
    let serves_new = || {
        let mut curl = Command::new("curl");
        curl.args(["-qs", "--noproxy", "*", "--cacert"])
            .arg(&new_cert);
        curl.arg(format!("https://{}/v1/node", client.address));
        curl.output().expect("curl runs").status.success()
    };
    assert!(health().contains("certificate-expiring"), "{}", health());
    std::fs::copy(&new_cert, &cert).expect("copied");
    wait_until(SOON, || health().contains("certificate-unusable"), health);
    assert!(!serves_new());
    std::fs::copy(&new_key, &key).expect("copied");
    wait_until(SOON, || health().contains("green"), health);
    assert!(serves_new());
}
