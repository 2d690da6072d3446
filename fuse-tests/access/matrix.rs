//! Every way to authenticate asks for every kind of answer, and gets all the right bytes or a clean refusal.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use harness::curl::CurlClient;
use harness::{RunningNode, TestCluster, run};
use testkit::fresh_noise;

use super::create_token;
use super::link_terms::share_with_password;
use super::links::{curl, secret_of, share};

const SMALL: &[u8] = b"a small file";
/// The node streams a file above 4 MiB, and so it does this range.
const LARGE_BYTES: usize = 5 << 20;
const RANGE: std::ops::RangeInclusive<usize> = 1000..=4_500_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AnswerKind {
    Small,
    Large,
    Range,
    Archive,
    Events,
    Upload,
    Refs,
}

use AnswerKind::{Archive, Events, Large, Range, Refs, Small, Upload};

const KINDS: [AnswerKind; 7] = [Small, Large, Range, Archive, Events, Upload, Refs];

/// Where a client asks for the directory `site` of the volume `cell`.
#[derive(Clone, Debug)]
enum Entrance {
    Api,
    /// The pages of a session, below this URL.
    Page(String),
    /// The pages to which a link sends a browser, by the link's secret.
    GuestPage(String),
    /// A link, by its secret.
    Link(String),
}

/// A way to authenticate, and the answers that it gets.
#[derive(Clone, Debug)]
struct AccessRow {
    name: String,
    entrance: Entrance,
    /// The options of curl that carry the credentials.
    options: Vec<String>,
    granted: Vec<AnswerKind>,
}

impl AccessRow {
    fn new(name: &str, entrance: Entrance, granted: &[AnswerKind]) -> Self {
        Self {
            name: name.to_owned(),
            entrance,
            options: Vec::new(),
            granted: granted.to_vec(),
        }
    }

    fn with(mut self, option: &str, value: &str) -> Self {
        self.name = format!("{} {option}", self.name);
        self.options.extend([option, value].map(str::to_owned));
        self
    }

    fn refused(self) -> Self {
        let granted = Vec::new();
        Self { granted, ..self }
    }

    /// Returns the URL for a kind of answer. If the entrance has no such answer, the credentials go to one that has.
    fn url(&self, origin: &str, kind: AnswerKind, file: &str) -> String {
        let page = |pages: &str, place: &str| match kind {
            Archive => format!("{pages}archive?{place}"),
            Events => format!("{pages}events"),
            Upload => format!("{pages}upload?{place}&name={file}"),
            _ => format!("{pages}content?{place}/{file}"),
        };
        match (&self.entrance, kind) {
            (_, Refs) => format!("{origin}/cell.git/info/refs?service=git-upload-pack"),
            (Entrance::Api, Archive) => page(&format!("{origin}/-/none/"), "path=site"),
            (Entrance::Api, Events) => format!("{origin}/v1/events?volume=cell"),
            (Entrance::Api, _) => format!("{origin}/v1/files/cell/site/{file}"),
            (Entrance::Page(pages), _) => page(pages, "volume=cell&path=site"),
            (Entrance::GuestPage(secret), _) | (Entrance::Link(secret), Events) => {
                page(&format!("{origin}/-/{secret}/"), "path=")
            }
            (Entrance::Link(secret), Archive) => format!("{origin}/-/link/{secret}/"),
            (Entrance::Link(secret), _) => format!("{origin}/-/link/{secret}/{file}"),
        }
    }
}

/// Signs in with a field such as `token=…`. Returns the URL of the session's pages, and its cookie.
pub(super) fn sign_in(node: &RunningNode, field: &str) -> (String, String) {
    let origin = format!("http://{}", node.status().listen);
    let form = curl(&format!("{origin}/-/start/"), &[]).1;
    let action = form.split("action=\"../").nth(1).expect("a form");
    let pages = format!("{origin}/-/{}/", action.split('/').next().expect("a key"));
    let options = ["-i", "-H", "Sec-Fetch-Site: same-origin", "-d", field];
    let answer = run(new_curl().args(options).arg(format!("{pages}sign-in")));
    let cookie = &answer[answer.find("cellfs-session=").expect("a cookie")..];
    let cookie = cookie.split(';').next().expect("a value");
    (pages, cookie.to_owned())
}

pub(super) fn sign_in_as_owner(node: &RunningNode) -> (String, String) {
    let link = node.cli(&["web"]);
    let field = link.split('?').nth(1).expect("a query");
    sign_in(node, field.split_whitespace().next().expect("a secret"))
}

fn new_curl() -> Command {
    let mut command = Command::new("curl");
    command.args(["-qsS", "--noproxy", "*", "--max-time", "60"]);
    command
}

fn list_token_rows(node: &RunningNode) -> Vec<AccessRow> {
    let named = |words| create_token(node, words);
    let address = |flags: &[&str]| {
        let url = node.cli(&[&["volume", "url"], flags].concat());
        url.split([':', '@']).nth(2).expect("a token").to_owned()
    };
    let revoked = named("revoked --rights write");
    node.cli(&["token", "remove", "revoked"]);
    let reads = [Small, Large, Range, Events, Refs];
    let all = [Small, Large, Range, Events, Refs, Upload];
    let tokens: [(&str, String, &[AnswerKind]); 13] = [
        ("read", named("read"), &reads),
        ("write", named("write --rights write"), &all),
        ("admin", named("admin --rights admin --all-volumes"), &all),
        ("present", named("present --present-only"), &reads[..3]),
        (
            "path",
            named("path --rights write --path /site"),
            &[Small, Large, Range, Upload],
        ),
        (
            "history",
            named("history --path /site --history"),
            &reads[..4],
        ),
        (
            "other path",
            named("other --rights write --path /other"),
            &[],
        ),
        ("address", address(&[]), &reads),
        ("address for writing", address(&["--write"]), &all),
        (
            "other address",
            address(&["--write", "--volume", "other"]),
            &[],
        ),
        (
            "address of all volumes",
            CurlClient::writer(node).token,
            &all,
        ),
        ("revoked", revoked, &[]),
        ("unknown", "unknown".to_owned(), &[]),
    ];

    let mut rows = vec![AccessRow::new("loopback", Entrance::Api, &[])];
    for (name, token, granted) in tokens {
        let row = AccessRow::new(name, Entrance::Api, granted);
        rows.push(row.clone().with("--oauth2-bearer", &token));
        rows.push(row.with("--user", &format!("any:{token}")));
        if !granted.is_empty() {
            let (pages, cookie) = sign_in(node, &format!("token={token}"));
            let mut granted = [granted, &[Archive]].concat();
            granted.retain(|kind| *kind != Refs);
            rows.push(
                AccessRow::new(name, Entrance::Page(pages), &granted).with("--cookie", &cookie),
            );
        }
    }
    rows
}

fn list_owner_rows(node: &RunningNode) -> Vec<AccessRow> {
    let (pages, cookie) = sign_in_as_owner(node);
    let row = AccessRow::new("owner", Entrance::Page(pages), &KINDS[..6]);
    let signed_in = row.clone().with("--cookie", &cookie);
    let behind_proxy = signed_in.clone().with("--user", "proxy:password");
    vec![row.refused(), signed_in, behind_proxy]
}

fn list_link_rows(node: &RunningNode) -> Vec<AccessRow> {
    let mut rows = Vec::new();
    let links: [(&[&str], &[AnswerKind]); 3] = [
        (&[], &KINDS[..4]),
        (
            &["--upload", "100M"],
            &[Small, Large, Range, Archive, Upload],
        ),
        (&["--upload", "100M", "--upload-only"], &[Upload]),
    ];
    for (flags, granted) in links {
        let open = share(node, "site", flags);
        let locked = share_with_password(node, &[&["site"], flags].concat(), "blue lake\n");
        let locked = String::from_utf8(locked.stdout).expect("text");
        for entrance in [Entrance::Link, Entrance::GuestPage] {
            let row = |kind, link| {
                let entrance = entrance(secret_of(link).to_owned());
                AccessRow::new(&format!("{kind} link {flags:?}"), entrance, granted)
            };
            rows.extend([
                row("open", &open),
                row("open", &open).with("--user", "proxy:password"),
                row("locked", &locked).with("--user", "guest:blue lake"),
                row("locked", &locked).refused(),
            ]);
        }
        let row = AccessRow::new("secret of a locked link", Entrance::Api, &[]);
        rows.push(row.with("--oauth2-bearer", secret_of(&locked)));
    }

    // Wrong passwords soon lock a link, so this one serves no other row.
    let guessed = share_with_password(node, &["site"], "blue lake\n");
    let guessed = String::from_utf8(guessed.stdout).expect("text");
    let entrance = Entrance::Link(secret_of(&guessed).to_owned());
    rows.push(AccessRow::new("wrong password", entrance, &[]).with("--user", "guest:red hill"));
    rows
}

/// A node with the directory `site`.
struct SharedSite {
    origin: String,
    owner: CurlClient,
    large: Vec<u8>,
    /// A copy of `large`, for uploads.
    source: PathBuf,
    download: PathBuf,
}

impl SharedSite {
    /// Returns whether the row gets the answer, or else what is neither that nor a refusal. `fresh` is an unused name.
    fn ask(&self, row: &AccessRow, kind: AnswerKind, fresh: &str) -> Result<bool, String> {
        let file = match kind {
            Small => "small",
            Upload => fresh,
            _ => "large",
        };
        let mut command = new_curl();
        command
            .args(&row.options)
            .arg(row.url(&self.origin, kind, file));
        match (kind, &row.entrance) {
            (Events, _) => return self.follow_events(command, fresh),
            (Range, _) => command.args(["--range", &format!("{}-{}", RANGE.start(), RANGE.end())]),
            (Upload, Entrance::Api | Entrance::Link(_)) => command.arg("-T").arg(&self.source),
            (Upload, _) => command
                .args(["-H", "Sec-Fetch-Site: same-origin", "-F"])
                .arg(format!("file=@{}", self.source.display())),
            _ => &mut command,
        };
        fs::write(&self.download, "").expect("emptied");
        command
            .args(["-w", "%{http_code}", "-o"])
            .arg(&self.download);
        let output = command.output().expect("curl runs");
        let status = String::from_utf8_lossy(&output.stdout);
        if !output.status.success() {
            return Err(format!(
                "{status}: {}",
                String::from_utf8_lossy(&output.stderr)
            ));
        }

        let mut body = fs::read(&self.download).expect("readable");
        if kind == Upload {
            let stored = self.owner.get(&format!("site/{fresh}"));
            if stored.status == 200 {
                self.owner.call(&format!("DELETE site/{fresh}")).expect(200);
                body = stored.body;
            }
        }
        let has_bytes = self.has_right_bytes(kind, &body);
        match (&*status, has_bytes) {
            ("200" | "201" | "206" | "303", true) => Ok(true),
            ("401" | "403", false) => Ok(false),
            _ => Err(format!("{status}, with {} bytes", body.len())),
        }
    }

    fn has_right_bytes(&self, kind: AnswerKind, body: &[u8]) -> bool {
        let unpack = |pattern| {
            let mut unzip = Command::new("unzip");
            let output = unzip.arg("-p").arg(&self.download).arg(pattern).output();
            output.expect("unzip runs").stdout
        };
        match kind {
            Small => body == SMALL,
            Range => body == &self.large[RANGE],
            Archive => unpack("*small") == SMALL && unpack("*large") == self.large,
            Refs => body.ends_with(b"refs/heads/main\n0000"),
            _ => body == self.large,
        }
    }

    /// Opens a stream of events, and expects it to name a file that is written afterwards.
    fn follow_events(&self, mut command: Command, fresh: &str) -> Result<bool, String> {
        let command = command
            .args(["--dump-header", "-", "--no-buffer"])
            .stdout(Stdio::piped());
        let mut child = command.spawn().expect("curl starts");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        let mut lines = output.lines().map_while(Result::ok);
        let status = lines.next().unwrap_or_default();
        if !status.contains(" 200") {
            lines.for_each(drop);
            let is_whole = child.wait().expect("a child").success();
            let is_refusal = is_whole && (status.contains(" 401") || status.contains(" 403"));
            return if is_refusal { Ok(false) } else { Err(status) };
        }

        self.owner.put(&format!("site/{fresh}"), "news").expect(201);
        let has_event = lines.any(|line| line.contains(fresh));
        child.kill().expect("a child");
        child.wait().expect("a child");
        has_event
            .then_some(true)
            .ok_or_else(|| "the stream has ended".to_owned())
    }
}

#[needs::fuse]
#[needs::programs("curl", "unzip")]
#[test]
fn every_way_to_authenticate_gets_each_answer_whole_or_is_refused() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let site = SharedSite {
        origin: format!("http://{}", node.status().listen),
        owner: CurlClient::writer(&node),
        large: fresh_noise(LARGE_BYTES),
        source: lab.path("source"),
        download: lab.path("download"),
    };
    fs::write(&site.source, &site.large).expect("written");
    fs::create_dir(node.at("site")).expect("created");
    node.write("site/small", SMALL);
    node.write("site/large", &site.large);
    node.cli(&["sync", "--volume", "cell"]);

    let rows = [list_token_rows, list_owner_rows, list_link_rows].map(|list| list(&node));
    let mut faults = Vec::new();
    for (number, row) in rows.iter().flatten().enumerate() {
        for kind in KINDS {
            let outcome = site.ask(row, kind, &format!("{kind:?}-{number}"));
            if outcome != Ok(row.granted.contains(&kind)) {
                faults.push(format!(
                    "{}, {:?}, {kind:?}: {outcome:?}",
                    row.name, row.entrance
                ));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[needs::fuse]
#[needs::programs("curl")]
#[test]
fn each_link_has_one_realm_of_its_own() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    fs::create_dir(node.at("site")).expect("created");
    let realm_of = |url: &str| {
        let head = curl(url, &["--head"]).1;
        let realm = head.split("realm=").nth(1).expect("a challenge");
        realm.split(',').next().expect("a realm").to_owned()
    };
    let [first, second] = [(); 2].map(|()| {
        let link = share_with_password(&node, &["site"], "blue lake\n").stdout;
        let link = String::from_utf8(link).expect("text").trim().to_owned();
        assert_eq!(realm_of(&link), realm_of(&link.replace("/link/", "/")));
        realm_of(&link)
    });
    assert_ne!(first, second);
}
