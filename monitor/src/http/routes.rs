//! The response to each path.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};

use super::access::{Token, may_see_paths};
use crate::collector::Collector;
use crate::metrics;

const TEXT: &str = "text/plain; charset=utf-8";
/// The page can load nothing from another origin, run no inline script and parse no string as HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

pub(super) struct Routes {
    pub(super) collector: Arc<Collector>,
    pub(super) token: Option<Token>,
}

impl Routes {
    /// Blocks while the collector waits for the daemon.
    pub(super) fn respond(&self, request: &Parts, peer: IpAddr) -> Response<String> {
        if !matches!(request.method, Method::GET | Method::HEAD) {
            let mut response = response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "this server is read-only\n");
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
            return response;
        }
        let (ok, collector) = (StatusCode::OK, &self.collector);
        match request.uri.path() {
            "/" => response(ok, "text/html; charset=utf-8", include_str!("../page/index.html")),
            "/page.css" => response(ok, "text/css; charset=utf-8", include_str!("../page/page.css")),
            "/page.js" => response(ok, "text/javascript; charset=utf-8", include_str!("../page/page.js")),
            "/metrics" => {
                response(ok, metrics::CONTENT_TYPE, metrics::render(collector.mount_point(), collector.measurements()))
            }
            "/healthz" => {
                let status = collector.status();
                let code = if status.health.is_usable() { ok } else { StatusCode::SERVICE_UNAVAILABLE };
                response(code, TEXT, format!("{}: {}\n", status.health.word(), status.summary))
            }
            "/status.json" => {
                let mut snapshot = collector.snapshot();
                if !may_see_paths(&request.headers, peer, self.token.as_ref()) {
                    snapshot.hide_paths();
                }
                match serde_json::to_string(&snapshot) {
                    Ok(json) => response(ok, "application/json", json),
                    Err(error) => response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("{error}\n")),
                }
            }
            _ => response(StatusCode::NOT_FOUND, TEXT, "not found; try /, /metrics or /healthz\n"),
        }
    }
}

fn response(status: StatusCode, content_type: &'static str, body: impl Into<String>) -> Response<String> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    for (name, value) in [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
