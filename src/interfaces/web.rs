//! The web page of a node, which `cellfs web` opens. `docs/dev/web.md` explains its security.
//!
//! Every address has the form `/-/KEY/PAGE?PARAMETERS`, which no volume can claim. All links are
//! relative, so the page works below any prefix of a proxy. Other requests go to the API, which
//! knows nothing of cookies.
//!
//! Invariants: only a `POST` from the page's own origin, or a `PUT` to a link, changes anything. Files go through the
//! `Files` service with the session's credentials, and all else through the node's commands.

mod address;
mod cell;
mod conflicts;
pub mod decoder;
mod error;
mod files;
mod guest;
mod history;
mod layout;
pub mod link;
mod overview;
mod policy;
pub mod qr_code;
mod request;
mod routes;
mod sessions;
mod sign_in;
mod space;
mod text_diff;
mod widgets;

use std::sync::Arc;
use std::time::Instant;

use cellfs_base::config::NodeOptions;
use cellfs_base::memory::WorkQueue;
use cellfs_base::metrics::{self, OperationLabel};
use cellfs_cell::events::EventService;
use cellfs_cell::tokens::TokenService;
use cellfs_cell::tokens::links::LINK_PREFIX;
use cellfs_cell::tokens::named::SECRET_PREFIX;
use cellfs_control::table::CommandTable;
use cellfs_files::{Files, GuestUploads};
use cellfs_wiring::Services;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::Semaphore;

use self::address::FormFields;
use self::error::{PageError, PageResult};
use self::files::archive::ArchiveSlots;
use self::overview::UsageHistory;
use self::request::{PageRequest, read_form};
use self::sessions::SessionTable;
use crate::http::{self, HttpGateway, HttpPeer, ResponseBody, build_response};

/// The start of every path of the page.
const PREFIX: &str = "/-/";
/// Stands in place of a session's key before a person has signed in.
const NO_KEY: &str = "start";

/// The longest form that a stranger may send.
const SIGN_IN_BYTES_MAX: usize = 64 << 10;

/// The name, the media type and the content of each file that the page loads.
const ASSETS: [(&str, &str, &str); 3] = [
    ("page.css", "text/css", include_str!("web/assets/page.css")),
    (
        "page.js",
        "text/javascript",
        include_str!("web/assets/page.js"),
    ),
    (
        "icon.svg",
        "image/svg+xml",
        include_str!("web/assets/icon.svg"),
    ),
];

/// Serves the web page, and passes all other requests to the API.
#[derive(Clone)]
pub struct WebGateway {
    /// All commands of the node, including that of `cellfs web`.
    pub commands: Arc<CommandTable>,
    api: Arc<dyn HttpGateway>,
    options: Arc<NodeOptions>,
    files: Arc<Files>,
    guests: Arc<GuestUploads>,
    archive_slots: Arc<ArchiveSlots>,
    /// Limits the child processes that decode content.
    decoder_slots: Arc<Semaphore>,
    /// A page can hold several versions of a file, or a long history.
    page_queue: Arc<WorkQueue<128>>,
    /// An overview counts the conflicts. It may also wait for other nodes, which must not hold up other pages.
    overview_queue: Arc<WorkQueue<128>>,
    events: Arc<EventService>,
    tokens: Arc<TokenService>,
    sessions: Arc<SessionTable>,
    usage: Arc<UsageHistory>,
}

cellfs_base::opaque_debug!(WebGateway);

impl WebGateway {
    /// Creates the gateway, and starts the job that collects the data of the charts.
    pub fn start(
        api: Arc<dyn HttpGateway>,
        services: &Services,
        mut commands: CommandTable,
    ) -> Self {
        let sessions = Arc::<SessionTable>::default();
        link::serve_command(&mut commands, &sessions, &services.cell.tokens);
        let usage = Arc::new(UsageHistory::new(services.cell.members.clone()));
        services
            .cell
            .jobs
            .spawn_for("charts", &usage, UsageHistory::run);
        Self {
            commands: Arc::new(commands),
            api,
            options: services.cell.options.clone(),
            files: services.files.clone(),
            guests: services.guests.clone(),
            archive_slots: Arc::default(),
            page_queue: Arc::default(),
            overview_queue: Arc::default(),
            decoder_slots: Arc::new(Semaphore::new(decoder::DECODERS_MAX)),
            events: services.cell.events.clone(),
            tokens: services.cell.tokens.clone(),
            sessions,
            usage,
        }
    }

    /// Answers a request whose path follows [`PREFIX`] with `rest`.
    async fn serve(
        &self,
        rest: &str,
        request: Request<Incoming>,
        peer: HttpPeer,
    ) -> PageResult<Response<ResponseBody>> {
        if request.uri().path().starts_with(LINK_PREFIX) {
            return Ok(guest::serve_link(self, request, peer).await);
        }
        let is_change = match *request.method() {
            Method::GET | Method::HEAD => false,
            Method::POST => true,
            _ => {
                let refusal = http::text(StatusCode::METHOD_NOT_ALLOWED, "use GET or POST\n");
                return Ok(http::with_allow(refusal, "GET, HEAD, POST"));
            }
        };
        let Some((key, page)) = rest.split_once('/') else {
            return Ok(layout::redirect(format!("{NO_KEY}/")));
        };
        if is_change {
            policy::check_origin(request.headers(), self.options.proxy.public_url.as_ref())?;
        } else if let Some((_, media_type, content)) =
            ASSETS.iter().find(|(name, ..)| *name == page)
        {
            return Ok(build_response(StatusCode::OK, media_type, *content));
        }

        let mut fields = FormFields::parse(request.uri().query().unwrap_or_default().as_bytes());
        if is_change && page == "sign-in" {
            let (head, body) = request.into_parts();
            fields.extend(read_form(body, SIGN_IN_BYTES_MAX).await?);
            return sign_in::submit(self, key, &fields, &head.headers, peer);
        }

        if key.starts_with(SECRET_PREFIX) {
            return Ok(match guest::admit(self, key, request.headers(), fields) {
                Ok(visit) => routes::answer(visit, page, request, peer).await,
                Err(refusal) => guest::turn_away(key, refusal, layout::ended_link),
            });
        }

        let session = self.sessions.find(key, policy::cookies(request.headers()));
        let signed_in =
            session.and_then(|session| Some((self.tokens.authorize(&session.token)?, session)));
        let Some((grant, session)) = signed_in else {
            return sign_in::show(self, key, &fields);
        };
        let visit = PageRequest::new(self.clone(), session, grant, fields);
        Ok(routes::answer(visit, page, request, peer).await)
    }
}

impl HttpGateway for WebGateway {
    fn call(
        &self,
        request: Request<Incoming>,
        peer: HttpPeer,
    ) -> BoxFuture<'_, Response<ResponseBody>> {
        Box::pin(async move {
            let path = request.uri().path();
            let Some(rest) = path.strip_prefix(PREFIX).map(str::to_owned) else {
                return if path == "/" && layout::accepts_html(request.headers()) {
                    layout::redirect(format!(".{PREFIX}{NO_KEY}/"))
                } else {
                    self.api.call(request, peer).await
                };
            };
            let started = Instant::now();
            let method = crate::api::method_label(request.method());
            let served = Box::pin(self.serve(&rest, request, peer)).await;
            let mut response = served.unwrap_or_else(|error: PageError| layout::bare_error(&error));
            policy::protect(&mut response);

            let label = OperationLabel::Http("/-/{page}", method, response.status().as_u16());
            metrics::record(label, started.elapsed());
            response
        })
    }
}
