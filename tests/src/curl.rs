//! Runs curl, which operators and scripts use.

use std::process::Command;

/// The response that curl received.
#[derive(Clone, Debug)]
pub struct CurlResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The headers in lower case, including trailers.
    pub headers: String,
    pub body: Vec<u8>,
}

impl CurlResponse {
    /// The body as text.
    ///
    /// # Panics
    /// If the body is not UTF-8.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("text")
    }

    /// The body as JSON.
    ///
    /// # Panics
    /// If the body is not JSON.
    pub fn json(&self) -> serde_json::Value {
        let text = self.text();
        serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text:?}"))
    }

    /// The value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(str::trim))
    }
}

/// Runs curl; returns `None` if it received no response.
///
/// # Panics
/// If curl cannot be run.
pub fn try_curl(arguments: &[&str]) -> Option<CurlResponse> {
    let headers = tempfile::NamedTempFile::new().expect("a temporary file");
    let output = Command::new("curl")
        .args(["--silent", "--show-error", "--max-time", "30", "--dump-header"])
        .arg(headers.path())
        .args(["--write-out", "%{stderr}status %{http_code}"])
        .args(arguments)
        .output()
        .expect("curl can be run");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let status = stderr.rsplit("status ").next()?.trim().parse().ok()?;
    if status == 0 {
        eprintln!("curl: {stderr}");
        return None;
    }
    let headers = std::fs::read(headers.path()).expect("curl has written the headers");
    Some(CurlResponse {
        status,
        headers: String::from_utf8_lossy(&headers).to_ascii_lowercase(),
        body: output.stdout,
    })
}

/// Runs curl.
///
/// # Panics
/// If curl receives no response.
pub fn curl(arguments: &[&str]) -> CurlResponse {
    try_curl(arguments).unwrap_or_else(|| panic!("no response to {arguments:?}"))
}
