//! Raw git-lfs API requests, including invalid, oversized, truncated and hostile requests.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use cellfs_interfaces::lfs::{BATCH_OBJECTS_MAX, JSON_BYTES_MAX, UPLOADS_MAX};
use serde_json::{Value, json};
use testkit::fresh_noise;

use super::client::sha256;
use crate::git_gateway::host::{READ, TestServer, WRITE, eventually};

const MEDIA_TYPE: &str = "application/vnd.git-lfs+json";

/// A parsed HTTP response.
pub(crate) struct RawResponse {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl RawResponse {
    pub(crate) fn text(&self) -> String {
        format!("{}\n{}", self.head, String::from_utf8_lossy(&self.body))
    }

    fn json(&self) -> Value {
        let kind = format!("content-type: {MEDIA_TYPE}");
        assert!(self.head.contains(&kind), "{}", self.text());
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.text()))
    }

    /// Asserts an API error response with `status` and returns the message.
    fn error(&self, status: u16) -> String {
        assert_eq!(self.status, status, "{}", self.text());
        let output = self.json();
        let message = output["message"].as_str().expect("a message").to_owned();
        assert!(!message.is_empty());
        message
    }
}

fn head(method: &str, path: &str, token: &str, more: &str) -> String {
    let pair = data_encoding::BASE64.encode(format!("cell:{token}").as_bytes());
    format!(
        "{method} {path} HTTP/1.1\r\nHost: cell.example:1\r\nAuthorization: Basic {pair}\r\n\
         Connection: close\r\n{more}\r\n"
    )
}

fn exchange(server: &TestServer, head: &str, body: &[u8]) -> RawResponse {
    let mut stream = TcpStream::connect(server.addr).expect("connected");
    let timeout = Some(Duration::from_secs(90));
    stream.set_read_timeout(timeout).expect("set");
    stream.write_all(head.as_bytes()).expect("sent");
    // The server may close the connection before reading an invalid request fully.
    let _ = stream.write_all(body);
    reply(&mut stream)
}

fn reply(stream: &mut TcpStream) -> RawResponse {
    let mut all = Vec::new();
    let _ = stream.read_to_end(&mut all);
    let end = all.windows(4).position(|w| w == b"\r\n\r\n");
    let end = end.unwrap_or_else(|| panic!("{}", String::from_utf8_lossy(&all)));
    let head = String::from_utf8_lossy(&all[..end]).to_lowercase();
    let status = head.split(' ').nth(1).and_then(|s| s.parse().ok());
    RawResponse {
        status: status.expect("a status"),
        head,
        body: all[end + 4..].to_vec(),
    }
}

fn api(volume: &str, rest: &str) -> String {
    format!("/{volume}.git/info/lfs/{rest}")
}

/// Sends a request with a JSON body.
pub(crate) fn json(
    server: &TestServer,
    method: &str,
    volume: &str,
    rest: &str,
    token: &str,
    body: &str,
) -> RawResponse {
    let more = format!(
        "Content-Type: {MEDIA_TYPE}; charset=utf-8\r\nContent-Length: {}\r\n",
        body.len()
    );
    let head = head(method, &api(volume, rest), token, &more);
    exchange(server, &head, body.as_bytes())
}

fn get(server: &TestServer, rest: &str, token: &str, more: &str) -> RawResponse {
    exchange(server, &head("GET", &api("cell", rest), token, more), b"")
}

fn put(server: &TestServer, rest: &str, length: usize, body: &[u8]) -> RawResponse {
    let more = format!("Content-Length: {length}\r\n");
    let head = head("PUT", &api("cell", rest), WRITE, &more);
    exchange(server, &head, body)
}

fn batch(server: &TestServer, operation: &str, objects: &Value) -> RawResponse {
    let body = json!({ "operation": operation, "objects": objects }).to_string();
    json(server, "POST", "cell", "objects/batch", WRITE, &body)
}

/// Starts a gateway and uploads an object. Returns the server, the content and the object id.
fn start_with_object() -> (TestServer, Vec<u8>, String) {
    let server = TestServer::start();
    let bytes = fresh_noise(300_000);
    let id = sha256(&bytes);
    let r = put(&server, &format!("objects/{id}"), bytes.len(), &bytes);
    assert_eq!(r.status, 200, "{}", r.text());
    assert_eq!(server.objects("cell"), (vec![id.clone()], 0));
    (server, bytes, id)
}

#[test]
fn batch_returns_actions_per_object() {
    let (server, bytes, id) = start_with_object();
    let other = sha256(b"other");
    let empty = sha256(b"");
    let asked = json!([
        { "oid": id, "size": bytes.len() },
        { "oid": other, "size": 5 },
        { "oid": id, "size": 5 },
        { "oid": empty, "size": 0 },
        { "oid": "../../../../etc/passwd", "size": 5 },
        { "oid": id.to_uppercase(), "size": bytes.len() },
        { "oid": other, "size": -1 },
    ]);
    let base = "http://cell.example:1/cell.git/info/lfs/objects";
    let response = batch(&server, "download", &asked).json();
    assert_eq!(
        (&response["transfer"], &response["hash_algo"]),
        (&"basic".into(), &"sha256".into())
    );
    let objects = response["objects"].as_array().expect("a list");
    let codes: Vec<_> = objects
        .iter()
        .map(|o| o["error"]["code"].as_u64())
        .collect();
    let none = None;
    let wrong = Some(422);
    assert_eq!(codes, [none, Some(404), wrong, none, wrong, wrong, wrong]);
    let href = &objects[0]["actions"]["download"]["href"];
    assert_eq!(*href, json!(format!("{base}/{id}")));
    assert_eq!(objects[4]["oid"], "../../../../etc/passwd");
    assert!(objects[1].get("actions").is_none() && objects[0].get("error").is_none());
    let response = batch(&server, "upload", &asked).json();
    let objects = response["objects"].as_array().expect("a list");
    let codes: Vec<_> = objects
        .iter()
        .map(|o| o["error"]["code"].as_u64())
        .collect();
    assert_eq!(codes, [none, none, wrong, none, wrong, wrong, wrong]);
    // Stored objects get no upload action.
    assert!(objects[0].get("actions").is_none() && objects[3].get("actions").is_none());
    let actions = &objects[1]["actions"];
    assert_eq!(
        actions["upload"]["href"],
        json!(format!("{base}/{other}?size=5"))
    );
    assert!(actions["upload"]["header"]["Authorization"].is_string());
    assert_eq!(actions["verify"]["href"], json!(format!("{base}/verify")));
    let huge = json!([{ "oid": other, "size": (1_u64 << 40) + 1 }]);
    let response = batch(&server, "upload", &huge).json();
    assert_eq!(response["objects"][0]["error"]["code"], 422);
}

#[test]
fn malformed_batch_is_rejected() {
    let (server, _, id) = start_with_object();
    let send = |body: &str| json(&server, "POST", "cell", "objects/batch", WRITE, body);
    for garbage in [
        "",
        "{",
        "[]",
        "null",
        "\u{0}",
        "{\"operation\":\"download\"}",
    ] {
        send(garbage).error(400);
    }
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    send(&deep).error(400);
    let one = json!([{ "oid": id, "size": 1 }]);
    let with = |key: &str, value: Value| {
        let mut body = json!({ "operation": "download", "objects": one });
        body[key] = value;
        send(&body.to_string())
    };
    with("operation", json!("delete")).error(422);
    with("transfers", json!(["tus", "ssh"])).error(422);
    with("objects", json!([{ "oid": id, "size": 1.5 }])).error(400);
    let response = with("hash_algo", json!("sha512")).json();
    assert_eq!(response["objects"][0]["error"]["code"], 409);
    assert_eq!(with("transfers", json!(["tus", "basic"])).status, 200);
    assert_eq!(
        with("ref", json!({ "name": "refs/heads/main" })).status,
        200
    );
    assert_eq!(with("ref", Value::Null).status, 200);
    let many = |n: usize| {
        let all: Vec<_> = (0..n)
            .map(|n| json!({ "oid": sha256(&n.to_le_bytes()), "size": 8 }))
            .collect();
        batch(&server, "upload", &json!(all))
    };
    assert_eq!(many(BATCH_OBJECTS_MAX).status, 200);
    many(10_000).error(413);
    send(&" ".repeat(JSON_BYTES_MAX + 1)).error(413);
    let plain = head(
        "POST",
        &api("cell", "objects/batch"),
        WRITE,
        "Content-Length: 2\r\n",
    );
    exchange(&server, &plain, b"{}").error(415);
    let body = json!({ "operation": "download", "objects": one }).to_string();
    json(&server, "POST", "none", "objects/batch", READ, &body).error(404);
    json(&server, "POST", "..", "objects/batch", READ, &body).error(404);
    json(&server, "GET", "cell", "objects/batch", READ, &body).error(405);
}

#[test]
fn permissions_match_the_git_gateway() {
    let (server, bytes, id) = start_with_object();
    let object = format!("objects/{id}");
    for token in ["wrong", ""] {
        let r = get(&server, &object, token, "");
        r.error(401);
        assert!(r.head.contains("lfs-authenticate: basic"), "{}", r.text());
        assert!(r.head.contains("www-authenticate: basic"), "{}", r.text());
        assert!(json(&server, "POST", "cell", "locks", token, "{}").status == 401);
    }
    assert_eq!(get(&server, &object, READ, "").body, bytes);
    let as_reader = |method: &str, rest: &str, body: &str| {
        json(&server, method, "cell", rest, READ, body).error(403);
    };
    let batch = json!({ "operation": "upload", "objects": [] }).to_string();
    as_reader("POST", "objects/batch", &batch);
    as_reader("PUT", &object, "x");
    as_reader("POST", "objects/verify", "{}");
    as_reader("POST", "locks", "{\"path\":\"a\"}");
    as_reader("POST", "locks/verify", "{}");
    as_reader("POST", "locks/1/unlock", "{}");
    assert_eq!(
        get(&server, "locks", READ, "").json(),
        json!({ "locks": [] })
    );
}

#[test]
fn range_requests_are_served() {
    let (server, bytes, id) = start_with_object();
    let object = format!("objects/{id}");
    let all = get(&server, &object, READ, "");
    assert!(all.status == 200 && all.body == bytes);
    for line in [
        "accept-ranges: bytes",
        "content-length: 300000",
        "content-type: application/octet-stream",
    ] {
        assert!(all.head.contains(line), "{line}: {}", all.head);
    }
    for (range, from, to) in [
        ("bytes=0-0", 0, 1),
        ("bytes=65535-65536", 65_535, 65_537),
        ("bytes=100000-", 100_000, 300_000),
        ("bytes=-5", 299_995, 300_000),
        ("bytes=299999-999999999", 299_999, 300_000),
    ] {
        let r = get(&server, &object, READ, &format!("Range: {range}\r\n"));
        assert_eq!(r.status, 206, "{range}: {}", r.head);
        assert!(r.body == bytes[from..to], "{range}");
        let line = format!("content-range: bytes {from}-{}/300000", to - 1);
        assert!(r.head.contains(&line), "{range}: {}", r.head);
    }
    let r = get(&server, &object, READ, "Range: bytes=300000-\r\n");
    r.error(416);
    assert!(
        r.head.contains("content-range: bytes */300000"),
        "{}",
        r.head
    );
    let tagged = |tag: &str| {
        let more = format!("Range: bytes=0-9\r\nIf-Range: {tag}\r\n");
        get(&server, &object, READ, &more).status
    };
    assert_eq!(tagged(&format!("\"{id}\"")), 206);
    assert_eq!(tagged("\"another\""), 200);
    let head = head("HEAD", &api("cell", &object), READ, "");
    let r = exchange(&server, &head, b"");
    assert!(r.status == 200 && r.body.is_empty());
    assert!(r.head.contains("content-length: 300000"), "{}", r.head);
    let empty = get(&server, &format!("objects/{}", sha256(b"")), READ, "");
    assert!(empty.status == 200 && empty.body.is_empty());
    let absent = format!("objects/{}", sha256(b"x"));
    assert!(
        get(&server, &absent, READ, "")
            .error(404)
            .contains("not on this node")
    );
}

#[test]
fn download_resumes_with_a_range_request() {
    let server = TestServer::start();
    let bytes = fresh_noise(8 << 20);
    let object = format!("objects/{}", sha256(&bytes));
    assert_eq!(put(&server, &object, bytes.len(), &bytes).status, 200);
    let mut stream = TcpStream::connect(server.addr).expect("connected");
    let ask = head("GET", &api("cell", &object), READ, "");
    stream.write_all(ask.as_bytes()).expect("sent");
    let mut some = vec![0; 100_000];
    stream.read_exact(&mut some).expect("some");
    drop(stream);
    let begin = some
        .windows(4)
        .position(|w| w == b"\r\n\r\n")
        .expect("a head")
        + 4;
    let mut got = some.split_off(begin);
    let rest = get(
        &server,
        &object,
        READ,
        &format!("Range: bytes={}-\r\n", got.len()),
    );
    assert_eq!(rest.status, 206);
    got.extend(rest.body);
    assert!(got == bytes);
}

#[test]
fn upload_with_wrong_hash_or_size_is_rejected() {
    let (server, bytes, id) = start_with_object();
    let before = server.objects("cell");
    let other = format!("objects/{}", sha256(b"other"));
    let none = |what: &str, r: &RawResponse, status| {
        let said = r.error(status);
        assert_eq!(server.objects("cell"), before, "{what}: {said}");
        said
    };
    let said = none("wrong bytes", &put(&server, &other, 5, b"othex"), 422);
    assert!(said.contains("not those of object"), "{said}");
    none(
        "of another",
        &put(&server, &other, bytes.len(), &bytes),
        422,
    );
    none(
        "too long",
        &put(&server, &format!("{other}?size=4"), 5, b"other"),
        422,
    );
    none(
        "too short",
        &put(&server, &format!("{other}?size=6"), 5, b"other"),
        422,
    );
    none(
        "no number",
        &put(&server, &format!("{other}?size=x"), 5, b"other"),
        422,
    );
    none(
        "a sign",
        &put(&server, &format!("{other}?size=+5"), 5, b"other"),
        422,
    );
    let huge = format!("{other}?size={}", (1_u64 << 40) + 1);
    let chunked = |rest: &str, body: &str| {
        let head = head(
            "PUT",
            &api("cell", rest),
            WRITE,
            "Transfer-Encoding: chunked\r\n",
        );
        exchange(&server, &head, body.as_bytes())
    };
    none(
        "no length",
        &chunked(&other, "5\r\nother\r\n0\r\n\r\n"),
        411,
    );
    none("huge", &chunked(&huge, "5\r\nother\r\n0\r\n\r\n"), 422);
    let sized = format!("{other}?size=5");
    none("longer", &chunked(&sized, "6\r\notherx\r\n0\r\n\r\n"), 422);
    none("shorter", &chunked(&sized, "4\r\nothe\r\n0\r\n\r\n"), 422);
    none("garbage", &chunked(&sized, "zz\r\nothe\r\n0\r\n\r\n"), 400);
    let gzip = "Content-Length: 5\r\nContent-Encoding: gzip\r\n";
    let gzip = head("PUT", &api("cell", &other), WRITE, gzip);
    none("gzip", &exchange(&server, &gzip, b"other"), 415);
    for bad in [
        "..",
        "../x",
        &id.to_uppercase(),
        &format!("{id}0"),
        "%2e%2e%2f",
    ] {
        let r = put(&server, &format!("objects/{bad}"), 5, b"other");
        none(bad, &r, 404);
    }
    assert_eq!(chunked(&sized, "5\r\nother\r\n0\r\n\r\n").status, 200);
    assert_eq!(
        put(&server, &format!("objects/{}", sha256(b"")), 0, b"").status,
        200
    );
    assert_eq!(server.objects("cell").0.len(), 2);
    // Uploads are idempotent.
    assert_eq!(
        put(&server, &format!("objects/{id}"), bytes.len(), &bytes).status,
        200
    );
    let verify = |oid: &str, size: i64| {
        let body = json!({ "oid": oid, "size": size }).to_string();
        json(&server, "POST", "cell", "objects/verify", WRITE, &body)
    };
    assert_eq!(verify(&id, 300_000).status, 200);
    assert_eq!(verify(&sha256(b""), 0).status, 200);
    verify(&id, 300_001).error(422);
    verify(&id, -1).error(422);
    verify(&sha256(b"x"), 1).error(404);
    verify("..", 1).error(422);
}

#[test]
fn interrupted_upload_leaves_no_file() {
    let (server, _, _) = start_with_object();
    let before = server.objects("cell");
    let bytes = fresh_noise(4 << 20);
    let path = api("cell", &format!("objects/{}", sha256(&bytes)));
    let more = format!("Content-Length: {}\r\n", bytes.len());
    let head = head("PUT", &path, WRITE, &more);
    let mut stream = TcpStream::connect(server.addr).expect("connected");
    stream.write_all(head.as_bytes()).expect("sent");
    stream.write_all(&bytes[..3 << 20]).expect("sent");
    eventually("it comes", || server.objects("cell").1 == 1);
    drop(stream);
    eventually("it has gone", || server.objects("cell") == before);
}

#[test]
fn partial_uploads_from_a_crash_are_removed() {
    let server = TestServer::start();
    let incoming = server.lfs("cell").join("incoming");
    std::fs::create_dir_all(&incoming).expect("made");
    std::fs::write(incoming.join("half"), b"of a file").expect("written");
    let object = format!("objects/{}", sha256(b"x"));
    assert_eq!(put(&server, &object, 1, b"x").status, 200);
    assert_eq!(server.objects("cell").1, 0);
}

#[test]
fn uploads_beyond_the_limit_are_queued() {
    let server = TestServer::start();
    std::thread::scope(|s| {
        for n in 0..UPLOADS_MAX * 3 {
            let server = &server;
            s.spawn(move || {
                let bytes = n.to_le_bytes().repeat(20_000);
                let object = format!("objects/{}", sha256(&bytes));
                let r = put(server, &object, bytes.len(), &bytes);
                assert_eq!(r.status, 200, "{}", r.text());
            });
        }
    });
    assert_eq!(server.objects("cell").0.len(), UPLOADS_MAX * 3);
}

#[test]
fn locks_follow_the_api_and_are_persisted() {
    let (server, _, _) = start_with_object();
    let lock = |path: &str| {
        let body = json!({ "path": path, "ref": { "name": "refs/heads/main" } }).to_string();
        json(&server, "POST", "cell", "locks", WRITE, &body)
    };
    let r = lock("a b/ü.bin");
    assert_eq!(r.status, 201, "{}", r.text());
    let first = r.json()["lock"].clone();
    assert_eq!(first["path"], "a b/ü.bin");
    assert_eq!(first["owner"], json!({ "name": "cell" }));
    let at = first["locked_at"].as_str().expect("a time");
    assert!(
        at.len() == 20 && at.ends_with('Z') && at.contains('T'),
        "{at}"
    );
    let again = lock("a b/ü.bin");
    again.error(409);
    assert_eq!(again.json()["lock"], first);
    for bad in ["", "/etc/passwd", "../x", "a//b"] {
        lock(bad).error(422);
    }
    for n in 0..5 {
        assert_eq!(lock(&format!("f{n}")).status, 201);
    }
    let list = |query: &str| get(&server, &format!("locks?{query}"), READ, "").json();
    let count = |v: &Value| v["locks"].as_array().expect("a list").len();
    assert_eq!(count(&list("")), 6);
    let found = list("path=a+b%2F%C3%BC.bin&refspec=refs%2Fheads%2Fmain");
    assert_eq!(found, json!({ "locks": [first] }));
    let id = first["id"].as_str().expect("text");
    assert_eq!(list(&format!("id={id}")), found);
    assert_eq!(count(&list("id=999")), 0);
    let page = list("limit=4");
    assert_eq!(count(&page), 4);
    let cursor = page["next_cursor"].as_str().expect("more").to_owned();
    let page = list(&format!("limit=4&cursor={cursor}"));
    assert!(
        count(&page) == 2 && page.get("next_cursor").is_none(),
        "{page}"
    );
    get(&server, "locks?limit=x", READ, "").error(422);
    let verify = |body: &str| json(&server, "POST", "cell", "locks/verify", WRITE, body);
    let response = verify("{\"limit\":4}").json();
    assert_eq!(response["ours"].as_array().map(Vec::len), Some(4));
    assert_eq!(
        (&response["theirs"], &response["next_cursor"]),
        (&json!([]), &json!(cursor))
    );
    verify("{\"cursor\":\"x\"}").error(422);
    let unlock = |id: &str, body: &str| {
        let rest = format!("locks/{id}/unlock");
        json(&server, "POST", "cell", &rest, WRITE, body)
    };
    unlock("999", "{}").error(404);
    unlock("x", "{}").error(404);
    unlock(id, "garbage").error(400);
    assert_eq!(unlock(id, "{\"force\":false}").json()["lock"], first);
    unlock(id, "{}").error(404);
    // The locks are stored on disk.
    let kept = cellfs_base::state_text::read_or_empty(&server.lfs("cell").join("locks"));
    let kept: Value = serde_json::from_str(&kept).expect("json");
    assert_eq!(kept["locks"].as_object().map(serde_json::Map::len), Some(5));
    json(&server, "POST", "none", "locks", WRITE, "{\"path\":\"a\"}").error(404);
}

#[test]
fn damaged_lock_file_is_reported_and_does_not_block_uploads() {
    let server = TestServer::start();
    let lfs = server.lfs("cell");
    std::fs::create_dir_all(&lfs).expect("made");
    std::fs::write(lfs.join("locks"), b"damaged").expect("written");
    let object = format!("objects/{}", sha256(b"x"));
    assert_eq!(put(&server, &object, 1, b"x").status, 200);
    let said = get(&server, "locks", READ, "").error(500);
    assert!(said.contains("could not read the locks"), "{said}");
    let body = "{\"path\":\"a\"}";
    json(&server, "POST", "cell", "locks", WRITE, body).error(500);
    assert_eq!(std::fs::read(lfs.join("locks")).expect("there"), b"damaged");
}
