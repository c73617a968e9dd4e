//! HTTP basic authentication against `ha.http_auth_file`, which is read for each request.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;

use openssl::sha::sha256;
use pg_ha_router_api::config::Config;

use super::response::Response;

const MAX_FILE_BYTES: u64 = 64 * 1024;

/// Whether a client may see more than role checks; otherwise the response for it.
pub(super) fn access(config: &Config, authorization: Option<&[u8]>) -> Result<(), Response> {
    let Some(http) = &config.http else {
        return Err(Response::empty(503));
    };
    if http.auth_file.is_empty() {
        return Ok(());
    }
    match read(&http.auth_file) {
        Ok(lines) if matches(&lines, authorization) => Ok(()),
        Ok(_) => Err(Response::text(401, "A user name and password are required.")),
        Err(_) => Err(Response::text(
            500,
            "The file \"ha.http_auth_file\" is not usable. See ha.doctor().",
        )),
    }
}

/// Why the file is not usable.
pub(super) fn check_file(path: &str) -> Result<(), String> {
    match path {
        "" => Ok(()),
        path => read(path).map(drop),
    }
}

fn read(path: &str) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("could not read \"ha.http_auth_file\" \"{path}\": {error}");
    let metadata = std::fs::metadata(path).map_err(failed)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(format!(
            "\"ha.http_auth_file\" \"{path}\" is not a regular file of at most 64 kB"
        ));
    }
    if metadata.permissions().mode() & 0o007 != 0 {
        return Err(format!(
            "\"ha.http_auth_file\" \"{path}\" is accessible to all users"
        ));
    }
    let mut lines = String::new();
    File::open(path)
        .and_then(|mut file| file.read_to_string(&mut lines))
        .map_err(failed)?;
    Ok(lines)
}

/// Whether the header names one of the `user:password` lines.
pub(super) fn matches(lines: &str, authorization: Option<&[u8]>) -> bool {
    let header = authorization.and_then(|header| str::from_utf8(header).ok()?.split_once(' '));
    let Some((_, credentials)) = header.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic")) else {
        return false;
    };
    // Comparing digests reveals nothing about the password through timing.
    let offered = sha256(credentials.trim().as_bytes());
    lines
        .lines()
        .filter(|line| {
            !line.starts_with('#')
                && line
                    .split_once(':')
                    .is_some_and(|(_, password)| !password.is_empty())
        })
        .any(|line| sha256(openssl::base64::encode_block(line.as_bytes()).as_bytes()) == offered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listed_user_with_a_password_matches() {
        let lines = "#old:pw\r\nempty:\r\nann:p:w\r\n";
        let tries = |credentials: &str| {
            let header = format!("basic {}", openssl::base64::encode_block(credentials.as_bytes()));
            matches(lines, Some(header.as_bytes()))
        };
        assert!(tries("ann:p:w"));
        for wrong in ["ann:p", "ann:p:w ", "#old:pw", "empty:", ":"] {
            assert!(!tries(wrong), "{wrong}");
        }
        assert!(!matches(lines, None));
        assert!(!matches(lines, Some(b"Bearer YW5uOnA6dw==")));
    }
}
