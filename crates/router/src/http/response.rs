//! An HTTP response.

use serde_json::Value;

/// The page may load only its own style sheet and script.
const SECURITY_HEADERS: &str = "X-Content-Type-Options: nosniff\r\n\
    Content-Security-Policy: default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:\r\n";

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    content_type: &'static str,
    pub(super) body: String,
}

impl Response {
    pub(super) fn new(status: u16, content_type: &'static str, body: String) -> Response {
        Response {
            status,
            content_type,
            body,
        }
    }

    pub(super) fn text(status: u16, message: &str) -> Response {
        Response::new(status, "text/plain; charset=utf-8", format!("{message}\n"))
    }

    pub(super) fn empty(status: u16) -> Response {
        Response::new(status, "text/plain", String::new())
    }

    pub(super) fn json(status: u16, value: &Value) -> Response {
        Response::new(status, "application/json", value.to_string())
    }

    /// No header holds text from outside the program.
    pub(super) fn encode(&self, with_body: bool) -> Vec<u8> {
        let (reason, header) = match self.status {
            200 => ("OK", ""),
            400 => ("Bad Request", ""),
            401 => (
                "Unauthorized",
                "WWW-Authenticate: Basic realm=\"pg_ha\", charset=\"UTF-8\"\r\n",
            ),
            403 => ("Forbidden", ""),
            404 => ("Not Found", ""),
            405 => ("Method Not Allowed", "Allow: GET, HEAD, OPTIONS\r\n"),
            431 => ("Request Header Fields Too Large", ""),
            502 => ("Bad Gateway", ""),
            503 => ("Service Unavailable", ""),
            _ => ("Internal Server Error", ""),
        };
        let body = if with_body { self.body.as_str() } else { "" };
        format!(
            "HTTP/1.1 {} {reason}\r\nContent-Type: {}\r\nContent-Length: {}\r\nCache-Control: no-store\r\n\
             Connection: close\r\n{SECURITY_HEADERS}{header}\r\n{body}",
            self.status,
            self.content_type,
            body.len()
        )
        .into_bytes()
    }
}
