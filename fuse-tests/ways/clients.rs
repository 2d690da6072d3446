//! A client for each way into a volume. Each call returns once the node's folder has the change.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::PathBuf;
use std::process::Command;

use harness::curl::{CurlClient, CurlReply};
use harness::git::{commit_all, git, try_git};
use harness::mirrors::{add_mirror, send_webhook, serve_git, server_repository, wait_for_mirror};
use harness::observers::BackgroundProcess;
use harness::{RunningNode, SOON, TestCluster, free_port, wait_until};

use super::cases::{Case, Change};
use crate::ssh::SshClient;

const FROM_PAGE: [&str; 2] = ["Sec-Fetch-Site: same-origin", "Cellfs-Script: 1"];
/// The key in the address of the page's session, which the browser gets from the form.
const SESSION_KEY: &str = "aaaaaaaaaaaaaaaa";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Way {
    Folder,
    Mirror,
    Push,
    Http,
    Sftp,
    Page,
    Restore,
    Resolve,
}

impl Way {
    pub(super) const ALL: [Self; 8] = [
        Self::Folder,
        Self::Mirror,
        Self::Push,
        Self::Http,
        Self::Sftp,
        Self::Page,
        Self::Restore,
        Self::Resolve,
    ];

    pub(super) fn can_make(self, change: Change) -> bool {
        match self {
            Self::Restore => matches!(change, Change::Create | Change::Edit),
            Self::Resolve => change == Change::Edit,
            // git sends a save as an edit.
            Self::Push | Self::Mirror => change != Change::Save,
            _ => true,
        }
    }
}

/// What a client sees if the level of its file is not reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissedLevel {
    FailsSync,
    TimesOut,
    Warns,
    GoesUnnoticed,
}

/// The git server of a mirror.
struct MirrorServer {
    url: String,
    secret: String,
    _daemon: BackgroundProcess,
}

pub(super) struct WayClients<'a> {
    lab: &'a TestCluster,
    node: &'a RunningNode,
    ssh: SshClient,
    http: CurlClient,
    /// The commit that `restore` goes back to.
    past: String,
    clone: PathBuf,
    mirror: Option<MirrorServer>,
    cookie: String,
}

impl<'a> WayClients<'a> {
    pub(super) fn new(
        lab: &'a TestCluster,
        node: &'a RunningNode,
        ssh: SshClient,
        past: String,
    ) -> Self {
        Self {
            lab,
            node,
            ssh,
            http: CurlClient::writer(node),
            past,
            clone: PathBuf::new(),
            mirror: None,
            cookie: String::new(),
        }
    }

    /// Prepares a way, and removes the mirror of the previous way.
    pub(super) fn connect(&mut self, way: Way) {
        if let Some(mirror) = self.mirror.take() {
            self.node.cli(&["mirror", "remove", &mirror.url]);
        }
        if matches!(way, Way::Push | Way::Mirror) {
            self.clone = self.lab.dir(&format!("{way:?}"));
            git(&self.clone, &["clone", "-q", &self.node.url("cell"), "."]);
        }
        if way == Way::Mirror {
            let server = server_repository(self.lab, "main");
            let remote = ["remote", "set-url", "origin", server.to_str().unwrap()];
            git(&self.clone, &remote);
            git(&self.clone, &["push", "-q"]);
            let port = free_port();
            let daemon = serve_git(self.lab, &mut Command::new("env"), "127.0.0.1", port);
            let url = format!("git://127.0.0.1:{port}/a.git");
            self.mirror = Some(MirrorServer {
                secret: add_mirror(self.node, &[&url, "--pull"]),
                url,
                _daemon: daemon,
            });
        }
        if way == Way::Page {
            let form = format!("token={}", self.http.token);
            let request = format!("POST /-/{SESSION_KEY}/sign-in");
            let reply = self.http.send(&request, &FROM_PAGE, Some(form.as_bytes()));
            let cookie = reply.header("Set-Cookie").split(';').next().unwrap();
            self.cookie = format!("Cookie: {cookie}");
        }
    }

    /// Makes the change of a case whose files are in `dir`.
    pub(super) fn make(&self, way: Way, dir: &str, case: Case) {
        match way {
            Way::Folder => case.make_in(&self.node.at(dir)),
            Way::Push | Way::Mirror => {
                case.make_in(&self.clone.join(dir));
                let commit = commit_all(&self.clone, "change");
                git(&self.clone, &["push", "-q"]);
                if let Some(mirror) = &self.mirror {
                    send_webhook(self.node, &mirror.secret, "GitHub", "push");
                    let pulled = || self.node.status().mirrors[0].commit.as_ref() == Some(&commit);
                    wait_until(SOON, pulled, || self.node.cli(&["status"]));
                }
            }
            Way::Http => {
                let reply = self.make_by_http(dir, case);
                assert!(reply.status < 300, "{}", reply.text());
            }
            Way::Sftp => self.make_by_sftp(dir, case),
            Way::Page => {
                let reply = self.make_on_page(dir, case);
                assert_eq!(reply.status, 200, "{}", reply.text());
            }
            Way::Restore => {
                let path = self.node.at(dir).join(case.written().unwrap().0);
                let path = path.to_str().unwrap();
                self.node.cli(&["restore", path, "--at", &self.past]);
            }
            Way::Resolve => {
                let path = self.node.at(dir).join("d/doc");
                let path = path.to_str().unwrap();
                self.node.cli(&["resolve", path, "--take", "far"]);
            }
        }
    }

    /// Makes an edit, and asks for durability as far as the way can.
    pub(super) fn edit_durably(&self, way: Way, dir: &str, case: Case) -> MissedLevel {
        let (path, text) = case.written().unwrap();
        match way {
            Way::Folder => {
                let mut file = fs::File::create(self.node.at(dir).join(path)).unwrap();
                file.write_all(text.as_bytes()).unwrap();
                if file.sync_all().is_err() {
                    return MissedLevel::FailsSync;
                }
            }
            Way::Sftp => {
                fs::write(self.lab.path("upload"), text).unwrap();
                let script = format!("batch '@-put -f ../upload cell/{dir}/{path}' 2>&1");
                if self.ssh.run(self.node, &script).contains("fsync") {
                    return MissedLevel::FailsSync;
                }
            }
            Way::Push => {
                case.make_in(&self.clone.join(dir));
                commit_all(&self.clone, "change");
                let output = try_git(&self.clone, &["push"]);
                assert!(output.status.success(), "{output:?}");
                if String::from_utf8_lossy(&output.stderr).contains("is not reached") {
                    return MissedLevel::Warns;
                }
            }
            Way::Http | Way::Page => {
                let reply = if way == Way::Http {
                    self.make_by_http(dir, case)
                } else {
                    self.make_on_page(dir, case)
                };
                if reply.status == 504 {
                    return MissedLevel::TimesOut;
                }
            }
            _ => self.make(way, dir, case),
        }
        MissedLevel::GoesUnnoticed
    }

    fn make_by_http(&self, dir: &str, case: Case) -> CurlReply {
        match case.change {
            Change::Save => unreachable!("a save has several steps"),
            Change::Create | Change::CreateDraft | Change::Edit => {
                let (path, text) = case.written().unwrap();
                self.http.put(&format!("{dir}/{path}"), text)
            }
            Change::Remove(path) => self.http.call(&format!("DELETE {dir}/{path}?recursive")),
            Change::Rename(from, to) => {
                let request = format!("POST {dir}/{from}?rename-to={dir}/{to}");
                self.http.call(&request)
            }
        }
    }

    fn make_by_sftp(&self, dir: &str, case: Case) {
        let lines = match case.change {
            Change::Save => unreachable!("a save has several steps"),
            Change::Create | Change::CreateDraft | Change::Edit => {
                let (path, text) = case.written().unwrap();
                fs::write(self.lab.path("upload"), text).unwrap();
                format!("'put ../upload {path}'")
            }
            Change::Remove("d") => "'rm d/doc' 'rm d/other' 'rmdir d/empty' 'rmdir d'".to_owned(),
            Change::Remove(path) => format!("'rm {path}'"),
            Change::Rename(from, to) => format!("'rename {from} {to}'"),
        };
        let script = format!("batch 'cd cell/{dir}' {lines}");
        self.ssh.run(self.node, &script);
    }

    /// Sends a request as the page's script does.
    fn ask_page(&self, method: &str, target: &str, file: Option<&str>) -> CurlReply {
        let mut headers = Vec::from(FROM_PAGE);
        headers.push(&self.cookie);
        headers.extend(file.map(|_| "Content-Type: multipart/form-data; boundary=B"));
        let part = r#"Content-Disposition: form-data; name="file"; filename="file""#;
        let form = file.map(|text| format!("--B\r\n{part}\r\n\r\n{text}\r\n--B--\r\n"));
        let request = format!("{method} /-/{SESSION_KEY}/{target}");
        let body = form.as_deref().map(str::as_bytes);
        self.http.send(&request, &headers, body)
    }

    fn make_on_page(&self, dir: &str, case: Case) -> CurlReply {
        let tag_of = |path: &str| {
            let reply = self.ask_page("GET", &format!("tag?path={dir}&name={path}"), None);
            String::from_iter(reply.body.iter().map(|byte| format!("%{byte:02x}")))
        };
        let (target, file) = match case.change {
            Change::Save => unreachable!("a save has several steps"),
            Change::Create | Change::CreateDraft | Change::Edit => {
                let (path, text) = case.written().unwrap();
                let mut target = format!("upload?path={dir}&name={path}");
                if case.change == Change::Edit {
                    target += &format!("&replaces={}", tag_of(path));
                }
                (target, Some(text))
            }
            Change::Remove(path) => {
                let seen = tag_of(path);
                (format!("delete?path={dir}/{path}&seen={seen}"), None)
            }
            Change::Rename(from, to) => {
                let seen = tag_of(from);
                let target = format!("rename?path={dir}/{from}&name=/{dir}/{to}&seen={seen}");
                (target, None)
            }
        };
        self.ask_page("POST", &target, file.as_deref())
    }

    /// Tries to store a file that does not fit. The way must name the quota, and store nothing.
    pub(super) fn exceed_quota(&self, way: Way, text: &str) {
        let path = format!("{way:?}/excess");
        let in_folder = self.node.at(&path);
        let refusal = match way {
            Way::Folder => {
                let error = fs::write(&in_folder, text).expect_err("a refusal");
                assert_eq!(error.kind(), ErrorKind::QuotaExceeded);
                fs::remove_file(&in_folder).unwrap();
                error.to_string()
            }
            Way::Push | Way::Mirror => {
                fs::write(self.clone.join(&path), text).unwrap();
                commit_all(&self.clone, "too much");
                let output = try_git(&self.clone, &["push"]);
                assert_eq!(output.status.success(), way == Way::Mirror);
                match &self.mirror {
                    Some(mirror) => {
                        send_webhook(self.node, &mirror.secret, "GitHub", "push");
                        let failed = wait_for_mirror(self.node, "failing", "");
                        failed.message.unwrap_or_default()
                    }
                    None => String::from_utf8_lossy(&output.stderr).into_owned(),
                }
            }
            Way::Http => self.http.put(&path, text).expect(507).text(),
            Way::Sftp => {
                fs::write(self.lab.path("upload"), text).unwrap();
                let copy = format!("scp -F config ../upload node:cell/{path} 2>&1");
                self.ssh
                    .run(self.node, &format!("if {copy}; then exit 1; fi"))
            }
            Way::Page => {
                let reply = self.ask_page("POST", "upload?path=Page&name=excess", Some(text));
                assert_eq!(reply.status, 507);
                reply.text()
            }
            Way::Restore => {
                let words = ["restore", in_folder.to_str().unwrap(), "--at", &self.past];
                let output = self.node.try_cli(&words);
                assert!(!output.status.success());
                String::from_utf8_lossy(&output.stderr).into_owned()
            }
            // The version that is kept counts already.
            Way::Resolve => return,
        };
        assert!(refusal.contains("quota"), "{way:?}: {refusal}");
        assert!(!in_folder.exists(), "{way:?}");
    }
}
