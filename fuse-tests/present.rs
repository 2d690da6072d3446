//! HTTP requests that follow a `close` so soon that the kernel may not have reported it yet.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use harness::{RunningNode, TestCluster};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// An open connection, because starting a client takes longer than the race lasts.
struct OpenConnection {
    stream: BufReader<TcpStream>,
    token: String,
}

impl OpenConnection {
    fn to(node: &RunningNode) -> Self {
        let token = node.cli(&["token", "create", "app", "--rights", "write"]);
        let network = File::open(format!("/proc/{}/ns/net", node.pid())).expect("a namespace");
        let address = node.status().listen;
        let connect = std::thread::spawn(move || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("entered");
            TcpStream::connect(address).expect("connected")
        });
        Self {
            stream: BufReader::new(connect.join().expect("a connection")),
            token: token.trim().to_owned(),
        }
    }

    fn get(&mut self, path: &str) -> String {
        let request = format!(
            "GET /v1/files/cell/{path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\r\n",
            self.token
        );
        self.stream
            .get_mut()
            .write_all(request.as_bytes())
            .expect("sent");
        let lines = self.stream.by_ref().lines();
        let head = lines.map(|line| line.expect("a header").to_lowercase());
        let head: Vec<_> = head.take_while(|line| !line.is_empty()).collect();
        let len = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; len.expect("a length").parse().expect("a number")];
        self.stream.read_exact(&mut body).expect("a body");
        String::from_utf8(body).expect("text")
    }
}

#[slow]
#[needs::fuse]
#[test]
fn a_request_gets_what_was_closed_and_nothing_half_written() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let mut client = OpenConnection::to(&node);
    for round in 0..100 {
        let text = format!("value {round}");
        for name in ["same".to_owned(), format!("new{round}")] {
            fs::write(node.at(&name), &text).expect("written");
            assert_eq!(client.get(&name), text, "{name}");
        }
        let began = Instant::now();
        let mut open = File::create(node.at("same")).expect("opened");
        open.write_all(b"half").expect("written");
        let found = client.get("same");
        // An open file is committed after a second.
        assert!(found == text || began.elapsed() > Duration::from_millis(900));
        drop(open);
        assert_eq!(client.get("same"), "half");
    }
}
