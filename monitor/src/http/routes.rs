//! The response to each path.

use std::sync::Arc;

use control::roster::Roster;
use control::usage::Usage;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use serde::Serialize;

use super::access::{Token, may_see_paths};
use crate::collector::Collector;
use crate::faults::FaultRow;
use crate::metrics::{self, Metrics};
use crate::remedy::Part;
use crate::snapshot::{Health, Snapshot};

const TEXT: &str = "text/plain; charset=utf-8";
const SERVICE_CHECK: &str = "/healthz/service/";
/// The page can load nothing from another origin, run no inline script and parse no string as HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// The content of `/status.json`.
#[derive(Serialize)]
struct Page {
    #[serde(flatten)]
    snapshot: Snapshot,
    /// The problems of the status, with their commands set apart.
    remedies: Vec<Vec<Part>>,
    faults: Vec<FaultRow>,
    roster: Roster,
    usage: Usage,
}

pub(super) struct Routes {
    pub(super) collector: Arc<Collector>,
    pub(super) token: Option<Token>,
}

impl Routes {
    /// Blocks while the collector waits for the daemon.
    pub(super) fn respond(&self, request: &Parts) -> Response<String> {
        // HAProxy checks with OPTIONS by default, and judges by the status code.
        let is_check = request.uri.path() == "/healthz" || request.uri.path().starts_with(SERVICE_CHECK);
        let mut response = match request.method {
            Method::GET | Method::HEAD => return self.get(request),
            Method::OPTIONS if is_check => self.get(request),
            _ => response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "this server is read-only\n"),
        };
        let allowed = if is_check { "GET, HEAD, OPTIONS" } else { "GET, HEAD" };
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
        response
    }

    fn get(&self, request: &Parts) -> Response<String> {
        let ok = StatusCode::OK;
        let collector = &self.collector;
        match request.uri.path() {
            "/" => response(ok, "text/html; charset=utf-8", include_str!("../page/index.html")),
            "/page.css" => response(ok, "text/css; charset=utf-8", include_str!("../page/page.css")),
            "/page.js" => response(ok, "text/javascript; charset=utf-8", include_str!("../page/page.js")),
            "/metrics" => {
                let (measurements, faults, roster) = collector.with_records(Collector::measurements);
                let roster = roster.map(|roster| measurements.status.reconcile(roster));
                let text = metrics::render(&collector.mount_point, Metrics { measurements, faults, roster });
                response(ok, metrics::CONTENT_TYPE, text)
            }
            "/healthz" => {
                let status = collector.status();
                // Every node reports corruption, and still serves the other files.
                let serves = status.health.is_usable() || status.health == Health::Corrupt;
                let code = if serves { ok } else { StatusCode::SERVICE_UNAVAILABLE };
                response(code, TEXT, format!("{}: {}\n", status.health.word(), status.summary))
            }
            "/status.json" => {
                let (mut snapshot, faults, roster) = collector.with_records(Collector::snapshot);
                let roster = snapshot.status.reconcile(roster.unwrap_or_default());
                let mut faults = faults.unwrap_or_default();
                if !may_see_paths(&request.headers, self.token.as_ref()) {
                    snapshot.hide_paths();
                    faults.hide_names();
                }
                let usage = std::mem::take(&mut snapshot.usage);
                let remedies = snapshot.status.problems.iter().map(|problem| Part::all(problem)).collect();
                match serde_json::to_string(&Page { snapshot, remedies, faults: FaultRow::all(&faults), roster, usage })
                {
                    Ok(json) => response(ok, "application/json", json),
                    Err(error) => response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("{error}\n")),
                }
            }
            path => match path.strip_prefix(SERVICE_CHECK) {
                Some(service) => self.check_service(service),
                None => response(StatusCode::NOT_FOUND, TEXT, "not found; try /, /metrics or /healthz\n"),
            },
        }
    }

    fn check_service(&self, service: &str) -> Response<String> {
        match self.collector.is_ready(service) {
            Ok(Some(true)) => response(StatusCode::OK, TEXT, "running on this node\n"),
            Ok(Some(false)) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, "not running on this node\n"),
            Ok(None) => response(StatusCode::NOT_FOUND, TEXT, "no such service\n"),
            Err(reason) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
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
