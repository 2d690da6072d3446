//! Counts the bytes of all HTTP connections of this process, without the overhead of TLS.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{InspectReader, InspectWriter};

static RECEIVED: AtomicU64 = AtomicU64::new(0);
static SENT: AtomicU64 = AtomicU64::new(0);

/// The totals of all HTTP connections.
#[derive(Clone, Copy, Debug)]
pub struct HttpTraffic {
    /// The bytes received.
    pub received: u64,
    /// The bytes sent.
    pub sent: u64,
}

/// Returns the bytes received and the bytes sent.
#[must_use]
pub fn traffic_bytes() -> HttpTraffic {
    let load = |total: &AtomicU64| total.load(Ordering::Relaxed);
    HttpTraffic {
        received: load(&RECEIVED),
        sent: load(&SENT),
    }
}

/// Returns the stream with its bytes counted.
pub(super) fn counted<S: AsyncRead + AsyncWrite>(stream: S) -> impl AsyncRead + AsyncWrite {
    let stream = InspectReader::new(stream, |bytes| count(&RECEIVED, bytes));
    InspectWriter::new(stream, |bytes| count(&SENT, bytes))
}

fn count(total: &AtomicU64, bytes: &[u8]) {
    total.fetch_add(bytes.len() as u64, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::extract::Request;
    use axum::response::Response;
    use axum::routing::any;
    use axum::{Extension, Router, ServiceExt};

    async fn call<S: ServiceExt<Request, Response = Response>>(
        mut router: S,
        request: Request,
    ) -> Response {
        router.call(request).await.ok().unwrap()
    }

    fn answer() -> Response {
        let mut response = Response::new(Body::empty());
        response.headers_mut().insert("content-length", 4096.into());
        response
    }

    /// Runs `ROUTED` requests through axum, and `DIRECT` ones past it.
    #[tokio::test]
    async fn axum_routes_a_file() {
        let count = |name| std::env::var(name).map_or(1, |text| text.parse().unwrap());
        let mut router = Router::new();
        for pattern in [
            "/",
            "/-/{*rest}",
            "/v1/files/{*rest}",
            "/v1/{*rest}",
            "/{repository}/info/refs",
        ] {
            router = router.route(pattern, any(async |_: Extension<u64>, _: Request| answer()));
        }
        let router = router.with_state(());
        let build = || {
            Request::get("/v1/files/cell/small")
                .body(Body::empty())
                .unwrap()
        };
        for _ in 0..count("ROUTED") {
            let mut request = build();
            request.extensions_mut().insert(7_u64);
            assert_eq!(call(router.clone(), request).await.status(), 200);
        }
        for _ in 0..count("DIRECT") {
            drop(build());
            assert_eq!(answer().status(), 200);
        }
    }
}
