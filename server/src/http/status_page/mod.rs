//! The status page: three static files for browsers. They read their data from the JSON gateway, with the permissions
//! of the user who signs in, and never write. `/status/peers` lists the connected members and says whether there is a leader, and `/status/settings` the
//! settings in force. `/metrics` exposes both publicly as well. `/status/refusals` says which limits refuse writes. It
//! is public too, so it names no prefix. `/status/version` has Holdfast's own version.

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Response};

use super::endpoints::{self, BufferedResponse, StatusProvider};

const PATH: &str = "/status";

/// The content security policy. The page may connect to any address, because it queries other members directly, but it
/// loads no resources from other origins.
const CSP: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src *; base-uri 'none'; \
     form-action 'none'; frame-ancestors 'none'",
);

/// The response for a path of the status page; `None` for other paths.
pub(super) fn handle(member: &dyn StatusProvider, method: &Method, path: &str) -> Option<BufferedResponse> {
    let (kind, body): (_, Bytes) = match path.strip_prefix(PATH)? {
        "" | "/" => ("text/html; charset=utf-8", include_str!("page.html").into()),
        "/page.js" => ("text/javascript; charset=utf-8", include_str!("page.js").into()),
        "/page.css" => ("text/css; charset=utf-8", include_str!("page.css").into()),
        "/peers" => {
            // As in the gateway, ids are sent as strings, because JavaScript numbers have only 53 bits of precision.
            let peers = member.connected_peers();
            let ids: Vec<String> = peers.iter().map(u64::to_string).collect();
            let json = serde_json::json!({ "connected": ids, "has_leader": member.has_leader() });
            ("application/json", json.to_string().into())
        }
        "/version" => {
            let json = serde_json::json!({ "holdfast": crate::config::holdfast_version() });
            ("application/json", json.to_string().into())
        }
        "/refusals" => {
            let json = serde_json::json!({ "guard": member.is_guard_refusing(), "budget": member.has_full_budget() });
            ("application/json", json.to_string().into())
        }
        "/settings" => {
            let mut json = serde_json::Value::from_iter(member.settings());
            json["last_reload_successful"] = (member.metrics().config.last_reload_successful.get() == 1).into();
            ("application/json", json.to_string().into())
        }
        _ => return None,
    };
    if *method != Method::GET && *method != Method::HEAD {
        return Some(endpoints::method_not_allowed());
    }
    let mut page = Response::new(body);
    let headers = page.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CONTENT_SECURITY_POLICY, CSP);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // Under `no-referrer`, a browser may send `Origin: null`, for which the gateway refuses its certificate.
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Some(page)
}
