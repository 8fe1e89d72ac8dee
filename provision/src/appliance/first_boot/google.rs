//! Reads the first-boot seed from Google Compute Engine's metadata service, because Debian's images for that platform
//! have no cloud-init.

use std::path::Path;
use std::time::Duration;

use hyper::Method;

use crate::client::net::{HttpEndpoint, HttpRequest};
use crate::host::{HostError, file_error};

/// The DMI product name, which identifies the platform.
const PRODUCT: &str = "/sys/class/dmi/id/product_name";
const GCE_PRODUCT_NAME: &str = "Google Compute Engine";
/// This file exists inside a container. A container must not use its host's metadata.
const CONTAINER: &str = "/run/systemd/container";
const HOST: &str = "169.254.169.254";
const PORT: u16 = 80;
/// The timeout for a metadata request. It is short because the metadata service runs on the instance's hypervisor.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// The paths of the instance name and of its custom metadata.
const NAME: &str = "/computeMetadata/v1/instance/name";
const ATTRIBUTES: &str = "/computeMetadata/v1/instance/attributes";
const HEADER: (&str, &str) = ("metadata-flavor", "Google");
const NOT_FOUND: u16 = 404;

/// The instance metadata used at the first boot.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GoogleSeed {
    /// The instance name.
    pub(crate) name: Option<String>,
    /// The metadata `user-data`.
    pub(crate) user_data: Option<String>,
    /// The metadata `provision-token`.
    pub(crate) token: Option<String>,
}

/// Reads this instance's metadata; `None` outside Google Compute Engine.
///
/// # Errors
/// When the metadata service does not respond, for example because the network is not up yet.
pub(crate) fn read_google_seed() -> Result<Option<GoogleSeed>, HostError> {
    let product = std::fs::read_to_string(Path::new(PRODUCT)).unwrap_or_default();
    if product.trim() == GCE_PRODUCT_NAME && !Path::new(CONTAINER).exists() {
        read(HOST, PORT).map(Some)
    } else {
        Ok(None)
    }
}

fn read(host: &str, port: u16) -> Result<GoogleSeed, HostError> {
    let service = HttpEndpoint::new(host, port, host.to_owned(), None);
    let get = |path: &str| {
        let request = HttpRequest {
            method: &Method::GET,
            path,
            header: Some(HEADER),
            body: "",
            timeout: REQUEST_TIMEOUT,
            bytes_max: RESPONSE_BYTES_MAX,
        };
        let why = match service.execute(&request) {
            Ok(response) if response.status == NOT_FOUND => return Ok(None),
            Ok(response) if response.status == 200 => return Ok(Some(response.body)),
            Ok(response) => format!("{path} has status {}", response.status),
            Err(error) => error.to_string(),
        };
        let what = format!("Google's metadata service at {host}");
        Err(file_error("ask", what)(std::io::Error::other(why)))
    };
    Ok(GoogleSeed {
        name: get(NAME)?,
        user_data: get(&format!("{ATTRIBUTES}/user-data"))?,
        token: get(&format!("{ATTRIBUTES}/provision-token"))?,
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    /// Starts a fake metadata service with this `user-data`.
    fn service(user_data: &'static str) -> u16 {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
        let port = listener.local_addr().expect("an address").port();
        std::thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                let head: Vec<String> = BufReader::new(client.try_clone().expect("a socket"))
                    .lines()
                    .map(|line| line.expect("text"))
                    .take_while(|line| !line.is_empty())
                    .collect();
                let has_flavor_header = head.iter().any(|line| line == "metadata-flavor: Google");
                let path = head[0].split(' ').nth(1).unwrap_or_default();
                let (status, body) = match path {
                    _ if !has_flavor_header => ("403 Forbidden", "Missing Metadata-Flavor:Google header."),
                    NAME => ("200 OK", "db-1"),
                    "/computeMetadata/v1/instance/attributes/user-data" => ("200 OK", user_data),
                    _ => ("404 Not Found", "<html>"),
                };
                let length = body.len();
                let response = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}");
                client.write_all(response.as_bytes()).expect("a client");
            }
        });
        port
    }

    #[test]
    fn reads_instance_name_and_user_data() {
        let seed = read("127.0.0.1", service("#provision\n")).expect("a response");
        let expected = GoogleSeed {
            name: Some("db-1".to_owned()),
            user_data: Some("#provision\n".to_owned()),
            token: None,
        };
        assert_eq!(seed, expected);
    }

    #[test]
    fn unreachable_metadata_service_is_an_error() {
        let (_socket, port) = crate::client::net::refusing_port();
        let error = read("127.0.0.1", port).expect_err("connection refused").to_string();
        assert!(error.contains("Google's metadata service"), "{error}");
    }
}
