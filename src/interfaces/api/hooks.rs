//! `POST /v1/hooks/VOLUME`: the webhooks of GitHub, Gitea, Forgejo, GitLab and Bitbucket.
//!
//! Invariant: the payload only proves who sent it. The node pulls from the configured URL, never
//! from one in the payload. The payload is hashed as it arrives and is not kept.

use std::time::Duration;

use data_encoding::HEXLOWER_PERMISSIVE;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::{HeaderMap, StatusCode};
use percent_encoding::percent_decode;
use ring::hmac;

use super::error::{ApiError, ApiResult};
use super::request::ApiRequest;
use super::{ApiGateway, ApiResponse};
use crate::http;

/// GitHub sends no larger payload.
const PAYLOAD_BYTES_MAX: u64 = 25 << 20;
const PAYLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The headers with an HMAC-SHA256. GitHub has a SHA-1 in the last one, and Bitbucket a SHA-256.
const SIGNATURE_HEADERS: [&str; 4] = [
    "x-hub-signature-256",
    "x-gitea-signature",
    "x-forgejo-signature",
    "x-hub-signature",
];
/// GitLab sends the secret itself.
const SECRET_HEADER: &str = "x-gitlab-token";
/// The header that names a sender's event, with the events that can move a branch or add a tag.
const PULL_EVENTS: [(&str, &[&str]); 5] = [
    ("x-github-event", &["push", "create"]),
    ("x-gitea-event", &["push", "create"]),
    ("x-forgejo-event", &["push", "create"]),
    (
        "x-gitlab-event",
        &["Push Hook", "Tag Push Hook", "System Hook"],
    ),
    (
        "x-event-key",
        &[
            "repo:push",
            "repo:refs_changed",
            "pullrequest:fulfilled",
            "pr:merged",
        ],
    ),
];
/// The start of a form, whose only field holds the JSON.
const FORM_START: &[u8] = b"payload=";

/// How a sender shows that it knows the secret.
enum WebhookProof {
    Signature([u8; 32]),
    Secret(Vec<u8>),
}

impl WebhookProof {
    fn parse(headers: &HeaderMap) -> Option<Self> {
        let signature = SIGNATURE_HEADERS.iter().find_map(|name| {
            let text = headers.get(*name)?.as_bytes();
            let digits = text.strip_prefix(b"sha256=").unwrap_or(text);
            HEXLOWER_PERMISSIVE.decode(digits).ok()?.try_into().ok()
        });
        let secret = || {
            Some(Self::Secret(
                headers.get(SECRET_HEADER)?.as_bytes().to_vec(),
            ))
        };
        signature.map(Self::Signature).or_else(secret)
    }

    /// Returns whether the proof fits a secret, or one of the signatures made with that secret.
    fn matches(&self, secret: &str, signatures: &[hmac::Tag]) -> bool {
        // The comparison of BLAKE3 hashes takes constant time.
        let is_equal = |a: &[u8], b: &[u8]| blake3::hash(a) == blake3::hash(b);
        match self {
            Self::Signature(given) => signatures
                .iter()
                .any(|signature| is_equal(signature.as_ref(), given)),
            Self::Secret(given) => is_equal(secret.as_bytes(), given),
        }
    }
}

/// Signs a payload with each secret, in both ways: GitHub signs the body of a form, but Gitea and
/// Forgejo sign the JSON in it.
struct PayloadSigner {
    body: Vec<hmac::Context>,
    form_field: Vec<hmac::Context>,
    /// The bytes of [`FORM_START`] that have yet to arrive, or `None` if the body is no form.
    form_start: Option<&'static [u8]>,
    /// An escape such as `%7` whose end has yet to arrive.
    undecoded: Vec<u8>,
}

impl PayloadSigner {
    fn new<'a>(secrets: impl Iterator<Item = &'a str>) -> Self {
        let keys = secrets.map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()));
        let body: Vec<_> = keys.map(|key| hmac::Context::with_key(&key)).collect();
        Self {
            form_field: body.clone(),
            body,
            form_start: Some(FORM_START),
            undecoded: Vec::new(),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        self.body
            .iter_mut()
            .for_each(|context| context.update(bytes));
        let Some(expected) = self.form_start else {
            return;
        };
        let (start, field) = bytes.split_at(expected.len().min(bytes.len()));
        self.form_start = expected.strip_prefix(start);
        let spaced = field
            .iter()
            .map(|&byte| if byte == b'+' { b' ' } else { byte });
        self.undecoded.extend(spaced);
        let len = self.undecoded.len();
        let open_escape = (len.saturating_sub(2)..len).find(|at| self.undecoded[*at] == b'%');
        let complete: Vec<u8> = self.undecoded.drain(..open_escape.unwrap_or(len)).collect();
        let decoded: Vec<u8> = percent_decode(&complete).collect();
        self.form_field
            .iter_mut()
            .for_each(|context| context.update(&decoded));
    }

    /// Returns the valid signatures for each secret.
    fn finish(self) -> impl Iterator<Item = Vec<hmac::Tag>> {
        let is_form = self.form_start.is_some_and(<[u8]>::is_empty) && self.undecoded.is_empty();
        self.body
            .into_iter()
            .zip(self.form_field)
            .map(move |(body, field)| {
                let field = is_form.then(|| field.sign());
                field.into_iter().chain([body.sign()]).collect()
            })
    }
}

/// Returns whether a webhook asks for a pull. A sender that names no event does.
fn is_pull_event(headers: &HeaderMap) -> bool {
    let verdict = PULL_EVENTS.iter().find_map(|(header, events)| {
        let event = headers.get(*header)?;
        Some(events.iter().any(|known| event == known))
    });
    verdict.unwrap_or(true)
}

/// The same answer for a wrong secret and an unknown volume, so that strangers learn no names.
fn refusal() -> ApiError {
    ApiError::forbidden(
        "the signature matches no mirror that this volume pulls from",
        "give the webhook the secret that `cellfs mirror add URL --pull` prints; the node takes an \
         HMAC-SHA256 in X-Hub-Signature-256, X-Hub-Signature, X-Gitea-Signature or \
         X-Forgejo-Signature, or the secret in X-Gitlab-Token",
    )
}

async fn hash_payload(body: &mut Incoming, signer: &mut PayloadSigner) -> ApiResult<()> {
    let mut length = 0;
    loop {
        if body.size_hint().lower().saturating_add(length) > PAYLOAD_BYTES_MAX {
            return Err(ApiError::too_large(
                format!("the payload exceeds the limit of {PAYLOAD_BYTES_MAX} bytes"),
                "send a shorter payload; the node reads the commits from the mirror",
            ));
        }
        let Some(frame) = body.frame().await else {
            return Ok(());
        };
        let frame = frame.map_err(|why| ApiError::bad_request(why, "send the payload again"))?;
        if let Some(bytes) = frame.data_ref() {
            length += bytes.len() as u64;
            signer.update(bytes);
        }
    }
}

impl ApiGateway {
    pub(super) async fn receive_webhook(&self, request: &mut ApiRequest) -> ApiResponse {
        let headers = &request.head.headers;
        let proof = WebhookProof::parse(headers).ok_or_else(refusal)?;
        let volume = request.rest.parse().map_err(|_| refusal())?;
        let mirrors = self.mirrors.webhook_secrets(&volume);
        let mut signer = PayloadSigner::new(mirrors.iter().map(|(_, secret)| secret.0.as_str()));
        request.is_body_requested = true;
        let hashed = hash_payload(&mut request.body, &mut signer);
        let hashed = tokio::time::timeout(PAYLOAD_TIMEOUT, hashed);
        hashed.await.map_err(|_| {
            let error = format!("the payload took more than {} s", PAYLOAD_TIMEOUT.as_secs());
            ApiError::stalled(error, "send the payload again")
        })??;
        let mut signed = Vec::new();
        for ((id, secret), signatures) in mirrors.into_iter().zip(signer.finish()) {
            if proof.matches(&secret.0, &signatures) {
                signed.push(id);
            }
        }
        if signed.is_empty() {
            return Err(refusal());
        }

        let status = if is_pull_event(headers) {
            StatusCode::ACCEPTED
        } else {
            signed.clear();
            StatusCode::OK
        };
        for id in &signed {
            self.mirrors.request_pull(id)?;
        }
        let answer = serde_json::json!({ "pulling": signed });
        Ok(http::json(status, &answer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &str = r#"{"a":"b c+%"}"#;
    const FORM: &str = "payload=%7B%22a%22%3A%22b+c%2B%25%22%7D";

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let parsed = pairs
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        parsed.collect()
    }

    fn sign(text: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"secret");
        HEXLOWER_PERMISSIVE.encode(hmac::sign(&key, text.as_bytes()).as_ref())
    }

    #[test]
    fn each_sender_proves_the_secret_however_the_body_is_split() {
        let prefixed = |text| format!("sha256={}", sign(text));
        for (header, value, body, is_accepted) in [
            ("x-hub-signature-256", prefixed(JSON), JSON, true),
            ("x-hub-signature-256", prefixed(FORM), FORM, true),
            ("x-gitea-signature", sign(JSON), FORM, true),
            ("x-forgejo-signature", sign(JSON), FORM, true),
            ("x-hub-signature", prefixed(JSON), JSON, true),
            ("x-gitlab-token", "secret".to_owned(), JSON, true),
            ("x-gitlab-token", "secre".to_owned(), JSON, false),
            ("x-gitea-signature", sign(JSON), "payload=other", false),
            ("x-gitea-signature", sign(""), JSON, false),
        ] {
            let proof = WebhookProof::parse(&headers(&[(header, &value)])).unwrap();
            for piece_len in 1..=body.len() {
                let mut signer = PayloadSigner::new(["secret"].into_iter());
                for piece in body.as_bytes().chunks(piece_len) {
                    signer.update(piece);
                }
                let signatures = signer.finish().next().unwrap();
                let matches = proof.matches("secret", &signatures);
                assert_eq!(matches, is_accepted, "{header} {body} {piece_len}");
            }
        }
    }

    #[test]
    fn only_events_that_move_refs_start_a_pull() {
        for (header, event, pulls) in [
            ("x-github-event", "ping", false),
            ("x-forgejo-event", "push", true),
            ("x-gitlab-event", "Tag Push Hook", true),
            ("x-gitlab-event", "Issue Hook", false),
            ("x-event-key", "repo:refs_changed", true),
            ("x-event-key", "diagnostics:ping", false),
            ("x-other", "any", true),
        ] {
            assert_eq!(
                is_pull_event(&headers(&[(header, event)])),
                pulls,
                "{event}"
            );
        }
    }
}
