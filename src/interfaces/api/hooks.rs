//! `POST /v1/hooks/VOLUME`: the webhooks of GitHub and Gitea.
//!
//! Invariant: the payload only proves who sent it. The node pulls from the configured URL, never
//! from one in the payload. The payload is hashed as it arrives and is not kept.

use std::time::Duration;

use data_encoding::HEXLOWER_PERMISSIVE;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::{HeaderMap, StatusCode};
use ring::hmac;

use super::error::{ApiError, ApiResult};
use super::request::ApiRequest;
use super::{ApiGateway, ApiResponse};
use crate::interfaces::http;

/// GitHub sends no larger payload.
const PAYLOAD_BYTES_MAX: u64 = 25 << 20;
const PAYLOAD_TIMEOUT: Duration = Duration::from_secs(30);

fn first_header<'a>(headers: &'a HeaderMap, names: [&str; 2]) -> Option<&'a str> {
    let value = names.iter().find_map(|name| headers.get(*name))?;
    value.to_str().ok()
}

fn parse_signature(headers: &HeaderMap) -> Option<[u8; 32]> {
    let text = first_header(headers, ["x-hub-signature-256", "x-gitea-signature"])?;
    let digits = text.strip_prefix("sha256=").unwrap_or(text);
    let signature = HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?;
    signature.try_into().ok()
}

/// The same answer for a wrong secret and an unknown volume, so that strangers learn no names.
fn refusal() -> ApiError {
    ApiError::forbidden(
        "the signature matches no mirror that this volume pulls from",
        "give the webhook the secret that `cellfs mirror add URL --pull` prints; the signature is \
         HMAC-SHA256 in X-Hub-Signature-256 or X-Gitea-Signature",
    )
}

async fn hash_payload(body: &mut Incoming, hashers: &mut [hmac::Context]) -> ApiResult<()> {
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
            hashers.iter_mut().for_each(|hasher| hasher.update(bytes));
        }
    }
}

impl ApiGateway {
    pub(super) async fn receive_webhook(&self, request: &mut ApiRequest) -> ApiResponse {
        let headers = &request.head.headers;
        let signature = parse_signature(headers).ok_or_else(refusal)?;
        let volume = request.rest.parse().map_err(|_| refusal())?;
        let mirrors = self.mirrors.webhook_secrets(&volume);
        let keys = mirrors
            .iter()
            .map(|(_, secret)| hmac::Key::new(hmac::HMAC_SHA256, secret.0.as_bytes()));
        let mut hashers: Vec<_> = keys.map(|key| hmac::Context::with_key(&key)).collect();
        request.is_body_requested = true;
        let hashed = hash_payload(&mut request.body, &mut hashers);
        let hashed = tokio::time::timeout(PAYLOAD_TIMEOUT, hashed);
        hashed.await.map_err(|_| {
            let error = format!("the payload took more than {} s", PAYLOAD_TIMEOUT.as_secs());
            ApiError::stalled(error, "send the payload again")
        })??;
        let mut signed = Vec::new();
        for ((id, _), hasher) in mirrors.into_iter().zip(hashers) {
            // The comparison of BLAKE3 hashes takes constant time.
            if blake3::hash(hasher.sign().as_ref()) == blake3::hash(&signature) {
                signed.push(id);
            }
        }
        if signed.is_empty() {
            return Err(refusal());
        }
        let event = first_header(headers, ["x-github-event", "x-gitea-event"]);
        let status = if matches!(event, None | Some("push" | "create")) {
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
