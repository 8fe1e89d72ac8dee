//! The status page: three files for browsers. What they show comes from the JSON gateway, with the rights of the user
//! who signs in; they only read. `/status/peers` adds which members are connected, which `/metrics` shows to everybody
//! as well.

use bytes::Bytes;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, Method, Response};

use super::pages::{self, Page, Pages};

/// Where the page is.
const PATH: &str = "/status";

/// Other members are asked from the browser, so it may connect to any address. It loads nothing from elsewhere.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src *; base-uri 'none'; \
     form-action 'none'; frame-ancestors 'none'",
);

/// The answer for a path of the page; `None` if it is another's.
pub(super) fn answer(member: &dyn Pages, method: &Method, path: &str) -> Option<Page> {
    let (kind, body): (_, Bytes) = match path.strip_prefix(PATH)? {
        "" | "/" => ("text/html; charset=utf-8", include_str!("page.html").into()),
        "/page.js" => (
            "text/javascript; charset=utf-8",
            include_str!("page.js").into(),
        ),
        "/page.css" => ("text/css; charset=utf-8", include_str!("page.css").into()),
        "/peers" => {
            // As in the gateway, ids are strings: JavaScript's numbers have 53 bits.
            let ids: Vec<String> = member
                .connected_peers()
                .iter()
                .map(u64::to_string)
                .collect();
            (
                "application/json",
                serde_json::json!({ "connected": ids }).to_string().into(),
            )
        }
        _ => return None,
    };
    if *method != Method::GET && *method != Method::HEAD {
        return Some(pages::only_get());
    }
    let mut page = Response::new(body);
    let headers = page.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CONTENT_SECURITY_POLICY, POLICY);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Some(page)
}
