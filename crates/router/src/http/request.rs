//! An HTTP request: its head is read into a buffer of fixed size. No request has a body that matters.

use std::io::{self, Read};

use super::response::Response;

/// The longest head. Browsers send the cookies of all ports of a host.
const MAX_BYTES: usize = 16 * 1024;
const MAX_HEADERS: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    Get,
    /// HEAD or OPTIONS: the status without the body.
    Head,
}

#[derive(PartialEq, Eq)]
pub(super) struct Request {
    pub(super) method: Method,
    /// Without a trailing slash, so the root is empty.
    pub(super) path: String,
    pub(super) query: Vec<(String, String)>,
    pub(super) authorization: Option<Vec<u8>>,
}

impl Request {
    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        let found = self.query.iter().rfind(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }
}

/// Reads one request. The inner error is the response to an unacceptable one.
pub(super) fn read(stream: &mut impl Read) -> io::Result<Result<Request, Response>> {
    let (mut buffer, mut length) = ([0; MAX_BYTES], 0);
    while length < MAX_BYTES {
        match stream.read(&mut buffer[length..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            received => length += received,
        }
        if let Some(outcome) = parse(&buffer[..length]).transpose() {
            return Ok(outcome);
        }
    }
    Ok(Err(too_large()))
}

fn too_large() -> Response {
    Response::text(431, "The request head exceeds 16 kB or 64 header fields.")
}

/// None: the head is not complete yet.
pub(super) fn parse(bytes: &[u8]) -> Result<Option<Request>, Response> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut head = httparse::Request::new(&mut headers);
    match head.parse(bytes) {
        Ok(httparse::Status::Complete(_)) => {}
        Ok(httparse::Status::Partial) => return Ok(None),
        Err(httparse::Error::TooManyHeaders) => return Err(too_large()),
        Err(error) => {
            return Err(Response::text(
                400,
                &format!("The request is not valid HTTP: {error}."),
            ));
        }
    }
    let target = head.path.unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let path = path.trim_end_matches('/');
    let method = match head.method {
        Some("GET") => Method::Get,
        Some("HEAD" | "OPTIONS") => Method::Head,
        _ => return Err(read_only(path)),
    };
    let mut headers = head.headers.iter();
    let authorization = headers.find(|header| header.name.eq_ignore_ascii_case("authorization"));
    Ok(Some(Request {
        method,
        path: path.to_owned(),
        query: query
            .split('&')
            .filter_map(|pair| pair.split_once('='))
            .map(|(name, value)| (unescape(name), unescape(value)))
            .collect(),
        authorization: authorization.map(|header| header.value.to_vec()),
    }))
}

/// The response to one of Patroni's changing calls names the SQL function that does the same.
fn read_only(path: &str) -> Response {
    let function = match path {
        "/switchover" => "ha.switchover()",
        "/failover" => "ha.promote()",
        "/restart" => "ha.restart()",
        "/reload" => "pg_reload_conf()",
        "/reinitialize" => "ha.reinit()",
        "/config" => "ha.config_set() or ha.parameter_set()",
        _ => return Response::text(405, "This interface is read-only."),
    };
    Response::text(
        405,
        &format!("This interface is read-only. Call {function} in SQL."),
    )
}

/// Decodes `+` and `%XX`. An invalid escape stays as it is.
fn unescape(text: &str) -> String {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let (mut decoded, mut rest) = (Vec::new(), text.as_bytes());
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        match (first, after.first().and_then(digit), after.get(1).and_then(digit)) {
            (b'%', Some(high), Some(low)) => {
                decoded.push((high * 16 + low) as u8);
                rest = &after[2..];
            }
            (b'+', ..) => decoded.push(b' '),
            _ => decoded.push(*first),
        }
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

#[cfg(test)]
mod tests {
    use super::super::observed::tests::snapshot;
    use super::super::{auth, checks};
    use super::*;

    const SAMPLES: [&[u8]; 4] = [
        b"OPTIONS / HTTP/1.0\r\n\r\n",
        b"GET /replica/?lag=16%20MB&tag_region=eu+1&x=%zz%4 HTTP/1.1\r\nHost: db\r\nAuthorization: Basic YTpi\r\n\r\n",
        b"HEAD /readiness?lag=1kB&mode=write HTTP/1.1\r\n\r\n",
        b"POST /switchover HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}",
    ];

    /// Delivers its bytes a few at a time.
    struct Trickle<'a>(&'a [u8], usize);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let limit = self.1.min(buffer.len());
            self.0.read(&mut buffer[..limit])
        }
    }

    fn status(bytes: &[u8]) -> u16 {
        read(&mut &*bytes)
            .unwrap()
            .map_or_else(|response| response.status, |_| 200)
    }

    #[test]
    fn a_request_is_decoded_however_it_arrives() {
        for size in [1, 7, MAX_BYTES] {
            let request = read(&mut Trickle(SAMPLES[1], size)).unwrap().unwrap();
            assert_eq!(request.path, "/replica");
            assert_eq!(request.parameter("lag"), Some("16 MB"));
            assert_eq!(request.parameter("tag_region"), Some("eu 1"));
            assert_eq!(request.parameter("x"), Some("%zz%4"));
            assert_eq!(request.authorization.as_deref(), Some(&b"Basic YTpi"[..]));
        }
    }

    #[test]
    fn unacceptable_requests_get_their_status() {
        assert_eq!(status(SAMPLES[0]), 200);
        assert_eq!(status(SAMPLES[3]), 405);
        assert_eq!(status(b"\0\0\0\x08\x04\xd2\x16\x2f"), 400);
        assert_eq!(status(format!("GET /{}", "a".repeat(MAX_BYTES)).as_bytes()), 431);
        assert_eq!(
            status(format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(65)).as_bytes()),
            431
        );
        let endless = read(&mut b"GET / HTTP/1.1\r\na: ".chain(io::repeat(b'b'))).unwrap();
        assert_eq!(endless.err().unwrap().status, 431);
    }

    #[test]
    fn mutated_requests_never_make_a_standby_look_like_the_primary() {
        let (standby, mut random, mut accepted) = (snapshot(2), fastrand::Rng::with_seed(7), 0);
        for _ in 0..20_000 {
            let mut bytes = SAMPLES[random.usize(..SAMPLES.len())].to_vec();
            for _ in 0..random.usize(1..4) {
                let at = random.usize(..bytes.len());
                match random.u8(..4) {
                    0 => bytes[at] = random.u8(..),
                    1 => bytes.insert(at, b"%?&=/ \r\n9."[random.usize(..10)]),
                    2 => _ = bytes.remove(at),
                    _ => bytes.extend_from_within(at..),
                }
            }
            match read(&mut Trickle(&bytes, random.usize(1..200))) {
                Ok(Ok(request)) => {
                    accepted += 1;
                    let status =
                        checks::probe(&request, &standby).unwrap_or(checks::role(&request, &standby));
                    assert!(status == 503 || status == 200 && !request.path.is_empty());
                    assert!(!auth::matches("a:c\n", request.authorization.as_deref()));
                }
                Ok(Err(response)) => assert!([400, 405, 431].contains(&response.status)),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof),
            }
        }
        assert!(accepted > 2000, "only {accepted} mutations reached the checks");
    }
}
