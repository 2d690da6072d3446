//! Benchmarks the HTTP API beside nginx with WebDAV, on one disk and on loopback.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use harness::{SOON, TestCluster, free_port, rounds, run, wait_until};
use testkit::fresh_noise;

use harness::curl::CurlClient;

const SMALL_WRITES: usize = 500;

struct NginxServer(Child);

impl NginxServer {
    fn start(dir: &Path, address: &str) -> Self {
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary = temporary
            .map(|kind| format!("{kind}_temp_path {kind};"))
            .concat();
        let config = format!(
            "user root; worker_processes 2; daemon off; pid pid; events {{}}
             http {{ access_log off; sendfile on; tcp_nopush on; keepalive_requests 100000000;
                     client_max_body_size 0; {temporary}
                     server {{ listen {address}; root files; dav_methods PUT; create_full_put_path on; }} }}"
        );
        std::fs::write(dir.join("nginx.conf"), config).expect("written");
        let mut nginx = Command::new("nginx");
        nginx
            .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
            .arg(dir);
        let server = Self(nginx.spawn().expect("nginx starts"));
        wait_until(
            SOON,
            || TcpStream::connect(address).is_ok(),
            || "nginx is silent".to_owned(),
        );
        server
    }
}

impl Drop for NginxServer {
    fn drop(&mut self) {
        // Unlike SIGKILL, SIGTERM ends the workers too.
        let pid = rustix::process::Pid::from_child(&self.0);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.0.wait();
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn median_millis(mut step: impl FnMut(usize)) -> f64 {
    let timed = |n| {
        let start = Instant::now();
        step(n);
        start.elapsed().as_secs_f64() * 1e3
    };
    median((0..SMALL_WRITES).map(timed).collect())
}

/// Writes 4 KiB to 50 keys in turn over one connection. Starting curl would cost more than a write.
fn put_latency(client: &CurlClient, query: &str) -> f64 {
    let mut stream = BufReader::new(TcpStream::connect(&client.address).expect("connected"));
    stream.get_ref().set_nodelay(true).expect("set");
    median_millis(|n| {
        let head = format!(
            "PUT /v1/files/cell/http/{}{query} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {}\r\n\
             Content-Length: 4096\r\n\r\n",
            n % 50,
            client.token
        );
        stream
            .get_mut()
            .write_all(&[head.as_bytes(), &fresh_noise(4096)].concat())
            .expect("sent");
        let lines = (&mut stream).lines().map(|line| line.expect("a line"));
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        assert!(head[0].starts_with("HTTP/1.1 20"), "{head:?}");
        let len = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        stream
            .read_exact(&mut vec![0; len.expect("a length")])
            .expect("a body");
    })
}

fn requests_per_second(client: &CurlClient) -> f64 {
    let report = run(Command::new("wrk")
        .args([
            "-t1",
            "-c32",
            "-d3s",
            "-H",
            &format!("Authorization: Bearer {}", client.token),
        ])
        .arg(format!("http://{}/v1/files/cell/small", client.address)));
    assert!(!report.contains("Non-2xx"), "{report}");
    let rate = report.split_once("Requests/sec:").expect("a rate").1;
    rate.split_whitespace()
        .next()
        .and_then(|number| number.parse().ok())
        .expect("a number")
}

/// Uploads `upload`, or else downloads the file. Returns MB/s, including a `sync` if `syncs`.
fn throughput(client: &CurlClient, upload: Option<&Path>, mib: usize, syncs: bool) -> f64 {
    let mut curl = Command::new("curl");
    curl.args([
        "-qfsS",
        "--noproxy",
        "*",
        "-o",
        "/dev/null",
        "--oauth2-bearer",
        &client.token,
    ]);
    curl.args(upload.iter().flat_map(|file| [Path::new("-T"), file]));
    rustix::fs::sync();
    let start = Instant::now();
    run(curl.arg(format!("http://{}/v1/files/cell/large", client.address)));
    if syncs {
        rustix::fs::sync();
    }
    (mib << 20) as f64 / 1e6 / start.elapsed().as_secs_f64()
}

#[test]
fn beside_nginx() {
    let lab = TestCluster::with_timeout(Duration::from_secs(1800));
    let mib = rounds("CELLFS_BENCH_FILE_MIB", 1024);
    let a = lab.first("a");
    let ours = CurlClient::writer(&a);
    let mut theirs = ours.clone();
    theirs.address = format!("127.0.0.1:{}", free_port());
    let _nginx = NginxServer::start(&lab.dir("nginx"), &theirs.address);
    println!(
        "{:<44}{:>10}{:>10}{:>8}",
        "medians of 3 alternating rounds", "cellfs", "nginx", "ratio"
    );
    let compare = |what: &str, measure: &dyn Fn(&CurlClient) -> f64| {
        let pairs = [(); 3].map(|()| [measure(&ours), measure(&theirs)]);
        let [ours, theirs] =
            [0, 1].map(|side| median(pairs.iter().map(|pair| pair[side]).collect()));
        println!("{what:<44}{ours:>10.0}{theirs:>10.0}{:>8.2}", ours / theirs);
    };
    for client in [&ours, &theirs] {
        client.put("small", fresh_noise(4096)).expect(201);
    }
    compare(
        "GET of 4 KiB, 32 connections, requests/s",
        &requests_per_second,
    );
    let file = lab.path("large");
    let put = |client: &CurlClient, syncs| {
        // New bytes each time, because cellfs stores equal content once.
        let mut random = File::open("/dev/urandom")
            .expect("opened")
            .take(mib as u64 * (1 << 20));
        std::io::copy(&mut random, &mut File::create(&file).expect("created")).expect("copied");
        throughput(client, Some(&file), mib, syncs)
    };
    compare(&format!("PUT of {mib} MiB, MB/s"), &|server| {
        put(server, false)
    });
    compare("the same until it is on disk", &|server| put(server, true));
    compare(&format!("GET of {mib} MiB, MB/s"), &|server| {
        throughput(server, None, mib, false)
    });
    println!("peak memory of the node: {} MiB", a.memory_mib().1);

    std::fs::create_dir(a.at("folder")).expect("made");
    let folder = median_millis(|n| {
        let mut file = File::create(a.at(format!("folder/{}", n % 50))).expect("created");
        file.write_all(&fresh_noise(4096))
            .and_then(|()| file.sync_all())
            .expect("synced");
    });
    println!(
        "4 KiB, median ms: write and fsync in the folder {folder:.2}, PUT {:.2}",
        put_latency(&ours, "")
    );
    let cell = lab.cell(3);
    let member = CurlClient::writer(&cell[0]);
    let [quorum, all] =
        ["quorum", "all"].map(|level| put_latency(&member, &format!("?consistency={level}")));
    println!("4 KiB on three nodes, median ms: quorum {quorum:.2}, all {all:.2}");
}
