//! A user's HTTP client, which keeps its cookies as a browser does. It runs curl.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use testkit::command;

use crate::harness::http::Response;

/// Loaded machines take long for an application's first request.
const TIMEOUT_SECONDS: &str = "180";

pub(crate) struct Client {
    port: u16,
    cookies: PathBuf,
    /// Arguments of curl that every request gets.
    credentials: Vec<String>,
}

impl Client {
    /// Clients with the same file share their cookies, since those do not depend on the port.
    pub(crate) fn new(port: u16, cookies: &Path) -> Client {
        Client {
            port,
            cookies: cookies.to_owned(),
            credentials: Vec::new(),
        }
    }

    pub(crate) fn with_password(mut self, user: &str, password: &str) -> Client {
        self.credentials = vec!["--user".to_owned(), format!("{user}:{password}")];
        self
    }

    pub(super) fn with_token(mut self, token: &str) -> Client {
        self.credentials = vec!["--oauth2-bearer".to_owned(), token.to_owned()];
        self
    }

    /// Does not follow redirections.
    fn exchange(&self, method: &str, path: &str, arguments: &[String]) -> Result<Response> {
        let mut curl = Command::new("curl");
        curl.args([
            "--disable",
            "--silent",
            "--show-error",
            "--globoff",
            "--noproxy",
            "*",
        ])
        .args(["--max-time", TIMEOUT_SECONDS, "--write-out", "\n%{http_code}"])
        .args(["--request", method])
        .arg("--cookie")
        .arg(&self.cookies)
        .arg("--cookie-jar")
        .arg(&self.cookies)
        .args(&self.credentials)
        .args(arguments)
        .arg(format!("http://127.0.0.1:{}{path}", self.port));
        let output = command::run(&mut curl)?;
        let (body, status) = output.rsplit_once('\n').context("curl printed no status")?;
        Ok(Response {
            status: status.parse()?,
            body: body.to_owned(),
        })
    }

    /// Fails for a status from 400 on.
    fn send(&self, method: &str, path: &str, arguments: &[String]) -> Result<Response> {
        let Response { status, body } = self.exchange(method, path, arguments)?;
        ensure!(status < 400, "{method} {path}: {status} {body:.2000}");
        Ok(Response { status, body })
    }

    /// For a request that the application may refuse.
    pub(crate) fn status_of_json(&self, method: &str, path: &str, body: &Value) -> Result<u16> {
        Ok(self
            .exchange(method, path, &["--json".to_owned(), body.to_string()])?
            .status)
    }

    pub(super) fn get(&self, path: &str) -> Result<Response> {
        self.send("GET", path, &[])
    }

    pub(super) fn delete(&self, path: &str) -> Result<Response> {
        self.send("DELETE", path, &[])
    }

    pub(super) fn send_json(&self, method: &str, path: &str, body: &Value) -> Result<Response> {
        self.send(method, path, &["--json".to_owned(), body.to_string()])
    }

    pub(super) fn post_form(&self, path: &str, fields: &[(&str, &str)]) -> Result<Response> {
        let field = |(name, value): &(&str, &str)| ["--data-urlencode".to_owned(), format!("{name}={value}")];
        self.send("POST", path, &fields.iter().flat_map(field).collect::<Vec<_>>())
    }
}

/// The string or number at a JSON pointer.
pub(crate) fn field(document: &Value, pointer: &str) -> Result<String> {
    match document.pointer(pointer) {
        Some(Value::String(text)) => Ok(text.clone()),
        other => other
            .map(Value::to_string)
            .with_context(|| format!("no {pointer} in {document}")),
    }
}

/// Checks the values at `pointer` in the elements of the array at `list`. Elements without one do not count.
pub(super) fn expect_each(document: &Value, list: &str, pointer: &str, wanted: &[&str]) -> Result<()> {
    let elements = document.pointer(list).and_then(Value::as_array);
    let elements = elements.with_context(|| format!("no array {list} in {document}"))?;
    let found: Vec<String> = elements
        .iter()
        .filter_map(|element| field(element, pointer).ok())
        .collect();
    ensure!(
        found == wanted,
        "{list}/*{pointer} is {found:?}, wanted {wanted:?}"
    );
    Ok(())
}
