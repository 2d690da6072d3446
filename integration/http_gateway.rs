//! The HTTP gateway: access rules with and without TLS, and malformed requests.

mod namespace;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cellfs_base::config::ConfigLayer;
use cellfs_interfaces::http::{BulkConnectionHandler, CONNECTIONS_MAX, load_tls};
use futures::future::BoxFuture;
use tokio_rustls::server::StartHandshake;

use self::namespace::{REMOTE_IP, with_remote_address};
use crate::git_gateway::git;
use crate::git_gateway::host::{READ, TestServer, WRITE, eventually};

/// Sends raw bytes and returns the response.
fn send(addr: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(addr).expect("connected");
    stream
        .set_read_timeout(Some(Duration::from_secs(90)))
        .expect("set");
    // The server may close the connection before reading an invalid request fully.
    let _ = stream.write_all(bytes);
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

fn get(addr: SocketAddr, path: &str, headers: &str) -> String {
    let head = format!("GET {path} HTTP/1.1\r\n{headers}Connection: close\r\n\r\n");
    send(addr, head.as_bytes())
}

fn basic(token: &str) -> String {
    let pair = data_encoding::BASE64.encode(format!("cell:{token}").as_bytes());
    format!("Authorization: Basic {pair}\r\n")
}

#[test]
fn loopback_clients_read_only_the_color_without_a_token() {
    let server = TestServer::start();
    let node = get(server.addr, "/v1/node", "Host: x\r\n");
    assert!(
        node.starts_with("HTTP/1.1 200") && node.ends_with("{\"node\":\"abc\"}\n"),
        "{node}"
    );
    let host = "Host: 127.0.0.1:1\r\n";
    assert!(get(server.addr, "/v1/status", host).ends_with("{\"status\":\"green\"}\n"));
    // A foreign host name needs a token, which prevents DNS rebinding.
    let rebound = get(server.addr, "/v1/status", "Host: evil.example:1\r\n");
    assert!(rebound.starts_with("HTTP/1.1 401"), "{rebound}");
    let with = format!("Host: evil.example\r\n{}", basic(READ));
    assert!(get(server.addr, "/v1/status", &with).contains("pid"));
    for (path, status) in [("/", 404), ("/cell.git/config", 404), ("/v1/nodes", 404)] {
        let said = get(server.addr, path, host);
        assert!(said.starts_with(&format!("HTTP/1.1 {status}")), "{said}");
    }
    let post =
        b"POST /v1/node HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
    assert!(send(server.addr, post).starts_with("HTTP/1.1 405"));
}

#[needs::namespaces]
#[test]
fn remote_plain_http_gets_only_node_info_by_default() {
    with_remote_address(check_remote_plain_http);
}

fn check_remote_plain_http() {
    let at = |s: &TestServer| SocketAddr::new(REMOTE_IP, s.addr.port());
    let closed = TestServer::start_with("0.0.0.0:0", |_| {});
    assert!(get(at(&closed), "/v1/node", "Host: x\r\n").contains("abc"));
    let headers = format!("Host: x\r\n{}", basic(WRITE));
    for path in ["/v1/status", "/cell.git/info/refs?service=git-upload-pack"] {
        let said = get(at(&closed), path, &headers);
        assert!(said.starts_with("HTTP/1.1 403"), "{said}");
        assert!(
            said.contains("--tls-cert") && said.contains("--plain-http"),
            "{said}"
        );
    }
    let open = TestServer::start_with("0.0.0.0:0", |site| site.plain_http = true);
    let said = get(at(&open), "/v1/status", "Host: 10.0.0.1\r\n");
    assert!(said.starts_with("HTTP/1.1 401"), "{said}");
    assert!(get(at(&open), "/v1/status", &headers).contains("pid"));
    let refs = "/cell.git/info/refs?service=git-upload-pack";
    assert!(get(at(&open), refs, &headers).starts_with("HTTP/1.1 404"));
    // Only a named proxy can vouch for TLS.
    let layer = ConfigLayer {
        trusted_proxy: Some(vec![REMOTE_IP.to_string()]),
        ..ConfigLayer::default()
    };
    let proxy = layer.options(None).expect("valid").proxy;
    let proxied = TestServer::start_with("0.0.0.0:0", |site| site.proxy = proxy);
    for (server, scheme, status) in [
        (&closed, "https", "403"),
        (&proxied, "http", "403"),
        (&proxied, "https", "200"),
    ] {
        let headers = format!("{headers}X-Forwarded-Proto: {scheme}\r\n");
        assert_eq!(&get(at(server), "/v1/status", &headers)[9..12], status);
    }
}

/// Counts non-HTTP connections.
struct BulkConnectionCounter(AtomicUsize);

impl BulkConnectionHandler for BulkConnectionCounter {
    fn alpn(&self) -> &[u8] {
        b"other/1"
    }

    fn accept_bulk(&self, _: StartHandshake<tokio::net::TcpStream>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.0.fetch_add(1, Ordering::Relaxed);
        })
    }
}

/// Returns whether a TLS handshake offering `alpn` succeeds.
fn handshake_succeeds(port: u16, alpn: &str) -> bool {
    let mut client = Command::new("openssl");
    client.args(["s_client", "-connect", &format!("127.0.0.1:{port}")]);
    let client = client.args(["-alpn", alpn]).stdin(Stdio::null());
    client.output().expect("openssl runs").status.success()
}

#[needs::namespaces]
#[test]
fn one_port_speaks_tls_and_plain() {
    with_remote_address(check_tls_and_plain);
}

fn check_tls_and_plain() {
    let dir = tempfile::tempdir().expect("tempdir");
    let (cert, key) = certificate(dir.path());
    let tls = load_tls(&cert, &key).expect("good");
    assert!(load_tls(&key, &cert).is_err() && load_tls(Path::new("/x"), &key).is_err());
    let counter = Arc::new(BulkConnectionCounter(AtomicUsize::new(0)));
    let server = TestServer::start_with("0.0.0.0:0", |site| {
        site.tls = Some(tls);
        site.bulk_connections = Some(counter.clone());
    });
    // ALPN selects the handler of a TLS connection.
    for (asks, is_other) in [("http/1.1", false), ("http/1.1,other/1", true)] {
        let before = counter.0.load(Ordering::Relaxed);
        assert_eq!(handshake_succeeds(server.addr.port(), asks), !is_other);
        let after = counter.0.load(Ordering::Relaxed);
        assert_eq!(after - before, usize::from(is_other));
    }
    let local = SocketAddr::from(([127, 0, 0, 1], server.addr.port()));
    assert!(get(local, "/v1/node", "Host: x\r\n").contains("abc"));
    let port = local.port();
    let repo = dir.path().join("repo");
    std::fs::create_dir(&repo).expect("made");
    let secure = |words: &[&str]| {
        let out = git(&repo, words).env("GIT_SSL_NO_VERIFY", "1").output();
        let out = out.expect("git runs");
        let err = String::from_utf8_lossy(&out.stderr).into_owned();
        assert!(out.status.success(), "{words:?}: {err}");
    };
    secure(&["init", "-q"]);
    secure(&["commit", "-q", "--allow-empty", "-m", "x"]);
    let url = format!("https://cell:{WRITE}@{REMOTE_IP}:{port}/cell.git");
    secure(&["push", "-q", &url, "main"]);
    secure(&["clone", "-q", &url, "../clone"]);
    let said = get(SocketAddr::new(REMOTE_IP, port), "/v1/status", &basic(READ));
    assert!(
        said.starts_with("HTTP/1.1 403") && said.contains("https://"),
        "{said}"
    );
}

pub(crate) fn certificate(dir: &Path) -> (std::path::PathBuf, std::path::PathBuf) {
    let cert = dir.join("cert.pem");
    let key = dir.join("key.pem");
    let done = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "ec", "-pkeyopt"])
        .args(["ec_paramgen_curve:prime256v1", "-nodes", "-days", "2"])
        .args(["-subj", "/CN=localhost", "-keyout"])
        .arg(&key)
        .arg("-out")
        .arg(&cert)
        .output()
        .expect("openssl is installed");
    assert!(done.status.success(), "{done:?}");
    (cert, key)
}

#[test]
fn server_survives_malformed_connections() {
    let server = TestServer::start();
    for n in 0..1_000_usize {
        let mut bytes = vec![0; n % 300];
        getrandom::fill(&mut bytes).expect("chance");
        if n % 3 == 0 {
            bytes.splice(0..0, b"GET /cell.git/info/refs?service=".iter().copied());
        }
        if n % 7 == 0 {
            bytes.insert(0, 0x16);
        }
        let mut stream = TcpStream::connect(server.addr).expect("connected");
        let _ = stream.write_all(&bytes);
    }
    for head in [
        format!(
            "GET /v1/node HTTP/1.1\r\nX: {}\r\n\r\n",
            "a".repeat(200_000)
        ),
        format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(200_000)),
        format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(5_000)),
    ] {
        let said = send(server.addr, head.as_bytes());
        assert!(!said.starts_with("HTTP/1.1 200"), "{said}");
    }
    let push = format!(
        "POST /cell.git/git-receive-pack HTTP/1.1\r\nHost: x\r\n{}Connection: close\r\n\
         Content-Type: application/x-git-receive-pack-request\r\nContent-Encoding: gzip\r\n\
         Content-Length: 9\r\n\r\nnot gzip!",
        basic(WRITE)
    );
    assert!(send(server.addr, push.as_bytes()).starts_with("HTTP/1.1 400"));
    eventually("it answers", || {
        get(server.addr, "/v1/node", "Host: x\r\n").contains("abc")
    });
    assert!(server.host.pushes().is_empty());
}

#[slow]
#[test]
fn connections_and_silent_clients_are_bounded() {
    let counter = Arc::new(BulkConnectionCounter(AtomicUsize::new(0)));
    let server = TestServer::start_with("127.0.0.1:0", |site| {
        site.bulk_connections = Some(counter.clone());
    });
    let connected = |_| TcpStream::connect(server.addr).expect("connected");
    let mut open: Vec<_> = (0..CONNECTIONS_MAX).map(connected).collect();
    // Bulk connections are still accepted at the HTTP connection limit.
    handshake_succeeds(server.addr.port(), "other/1");
    assert_eq!(counter.0.load(Ordering::Relaxed), 1);
    open.extend((0..50).map(connected));
    // Excess connections are closed at once, and idle connections after a timeout.
    let mut byte = [0];
    let last = open.last_mut().expect("many");
    last.set_read_timeout(Some(Duration::from_secs(5)))
        .expect("set");
    assert_eq!(last.read(&mut byte).ok(), Some(0));
    let first = open.first_mut().expect("many");
    first
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("set");
    assert_eq!(first.read(&mut byte).ok(), Some(0));
    assert!(get(server.addr, "/v1/node", "Host: x\r\n").contains("abc"));
}
