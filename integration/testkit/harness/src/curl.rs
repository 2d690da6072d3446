//! Sends requests to a node with curl.

use std::ffi::OsString;
use std::io::Write;
use std::process::{Command, Stdio};

use cellfs_cell::tokens::own::OwnToken;
use serde_json::Value;

use crate::RunningNode;

/// curl with the address of a node and a token.
#[derive(Clone, Debug)]
pub struct CurlClient {
    /// The command up to `curl`, such as `nsenter`.
    prefix: Vec<OsString>,
    pub address: String,
    pub token: String,
}

#[derive(Debug)]
pub struct CurlReply {
    pub status: u16,
    pub head: String,
    pub body: Vec<u8>,
}

impl CurlClient {
    /// Returns a client with the node's own write token, which covers all volumes.
    pub fn writer(node: &RunningNode) -> Self {
        Self::with_token(node, node.own_token(OwnToken::Write))
    }

    /// Returns a client with the node's own read token, which covers all volumes.
    pub fn reader(node: &RunningNode) -> Self {
        Self::with_token(node, node.own_token(OwnToken::Read))
    }

    fn with_token(node: &RunningNode, token: String) -> Self {
        Self {
            prefix: Vec::new(),
            address: node.status().listen,
            token,
        }
    }

    pub fn under(mut self, prefix: impl Into<Vec<OsString>>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sends `request`, which is a method and a target. A target without a leading slash lies in
    /// `/v1/files/cell/`.
    pub fn send(&self, request: &str, headers: &[&str], body: Option<&[u8]>) -> CurlReply {
        let reply = self.try_send(request, headers, body);
        reply.unwrap_or_else(|| panic!("{request}: curl has failed"))
    }

    /// Like [`Self::send`], but returns `None` if no complete answer arrives.
    pub fn try_send(
        &self,
        request: &str,
        headers: &[&str],
        body: Option<&[u8]>,
    ) -> Option<CurlReply> {
        let (method, target) = request.split_once(' ').expect("a method and a target");
        let base = if target.starts_with('/') {
            ""
        } else {
            "/v1/files/cell/"
        };
        let mut command = Command::new("env");
        command.args(&self.prefix);
        command.args([
            "curl",
            "-qsSg",
            "--noproxy",
            "*",
            "--path-as-is",
            "--max-time",
            "200",
        ]);
        command.args(["--oauth2-bearer", &self.token]);
        match method {
            "HEAD" => command.arg("--head"),
            _ => command.args(["--include", "--request", method]),
        };
        command.args(headers.iter().flat_map(|header| ["--header", header]));
        command.args(body.iter().flat_map(|_| ["--data-binary", "@-"]));
        command.arg(format!("http://{}{base}{target}", self.address));
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("curl starts");
        let mut input = child.stdin.take().expect("piped");
        input
            .write_all(body.unwrap_or_default())
            .expect("curl reads");
        drop(input);
        let output = child.wait_with_output().expect("curl ends");
        output
            .status
            .success()
            .then(|| CurlReply::parse(&output.stdout))
    }

    pub fn call(&self, request: &str) -> CurlReply {
        self.send(request, &[], None)
    }

    pub fn get(&self, target: &str) -> CurlReply {
        self.call(&format!("GET {target}"))
    }

    pub fn put(&self, target: &str, body: impl AsRef<[u8]>) -> CurlReply {
        self.send(&format!("PUT {target}"), &[], Some(body.as_ref()))
    }
}

impl CurlReply {
    fn parse(output: &[u8]) -> Self {
        let end = output.windows(4).position(|window| window == b"\r\n\r\n");
        let (head, body) = output.split_at(end.expect("a head") + 4);
        let head = String::from_utf8_lossy(head).into_owned();
        match head[9..12].parse().expect("a status") {
            100 => Self::parse(body),
            status => Self {
                status,
                head,
                body: body.to_vec(),
            },
        }
    }

    /// Asserts the status, and that an error is JSON with a cause and a hint.
    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        let start: String = self.text().chars().take(600).collect();
        assert_eq!(self.status, status, "{}{start}", self.head);
        if status >= 400 && !self.body.is_empty() {
            assert!(
                self.json()["error"].is_string() && self.json()["hint"].is_string(),
                "{start}"
            );
        }
        self
    }

    #[track_caller]
    pub fn header(&self, name: &str) -> &str {
        let mut fields = self.head.lines().filter_map(|line| line.split_once(": "));
        let found = fields.find(|(field, _)| field.eq_ignore_ascii_case(name));
        found
            .unwrap_or_else(|| panic!("no {name} in {}", self.head))
            .1
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("not JSON: {}", self.text()))
    }
}
