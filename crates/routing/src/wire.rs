//! Messages of PostgreSQL's frontend/backend protocol: framing, fields and errors.

/// A message's tag and length.
pub const HEADER: usize = 5;
/// The server's own limit on a message.
const MAX_BODY: usize = 0x3fff_ffff;

/// An error that the router reports to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlError {
    /// The SQLSTATE.
    pub code: String,
    /// The primary message.
    pub message: String,
    /// Facts; may be empty.
    pub detail: String,
    /// Advice; may be empty.
    pub hint: String,
    /// The connection limit for which a server has refused a login, unless the server as a whole is full.
    pub exceeded_limit: Option<ConnectionLimit>,
}

/// A `CONNECTION LIMIT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionLimit {
    /// The limit of the login's role.
    Role,
    /// The limit of the login's database.
    Database,
}

impl SqlError {
    /// An error without detail and hint.
    pub fn new(code: &str, message: impl Into<String>) -> SqlError {
        SqlError {
            code: code.to_owned(),
            message: message.into(),
            detail: String::new(),
            hint: String::new(),
            exceeded_limit: None,
        }
    }

    /// A protocol violation.
    pub fn protocol(message: impl Into<String>) -> SqlError {
        SqlError::new("08P01", message)
    }

    /// Adds the detail.
    pub fn detail(mut self, detail: impl Into<String>) -> SqlError {
        self.detail = detail.into();
        self
    }

    /// Adds the hint.
    pub fn hint(mut self, hint: impl Into<String>) -> SqlError {
        self.hint = hint.into();
        self
    }

    /// Reads the body of a server's ErrorResponse.
    pub fn parse(body: &[u8]) -> SqlError {
        let text = |kind| String::from_utf8_lossy(error_field(body, kind).unwrap_or_default()).into_owned();
        let code = Some(text(b'C')).filter(|code| code.len() == 5);
        let mut error = SqlError::new(code.as_deref().unwrap_or("XX000"), text(b'M'));
        // All limits share one SQLSTATE, and the message may be translated. The reporting routine tells them apart.
        error.exceeded_limit = match (error.code.as_str(), text(b'R').as_str()) {
            ("53300", "InitializeSessionUserId") => Some(ConnectionLimit::Role),
            ("53300", "CheckMyDatabase") => Some(ConnectionLimit::Database),
            _ => None,
        };
        error.detail(text(b'D')).hint(text(b'H'))
    }

    /// Writes it with severity ERROR.
    pub fn put(&self, out: &mut Vec<u8>) {
        self.put_as("ERROR", out);
    }

    /// Writes it with severity FATAL.
    pub fn put_fatal(&self, out: &mut Vec<u8>) {
        self.put_as("FATAL", out);
    }

    fn put_as(&self, severity: &str, out: &mut Vec<u8>) {
        let fields = [
            severity,
            severity,
            &self.code,
            &self.message,
            &self.detail,
            &self.hint,
        ];
        let mut body = Vec::new();
        for (kind, text) in b"SVCMDH".iter().zip(fields).filter(|(_, text)| !text.is_empty()) {
            body.push(*kind);
            body.extend(text.bytes().filter(|byte| *byte != 0));
            body.push(0);
        }
        put(out, b'E', &[&body, b"\0"]);
    }
}

/// One field of an ErrorResponse.
pub fn error_field(body: &[u8], kind: u8) -> Option<&[u8]> {
    body.split(|byte| *byte == 0)
        .find_map(|field| field.strip_prefix(&[kind]))
}

/// The tag and the body's length of the first message, once its header is there.
pub fn header(input: &[u8]) -> Result<Option<(u8, usize)>, SqlError> {
    let Some([tag, length @ ..]) = input.first_chunk::<HEADER>() else {
        return Ok(None);
    };
    match (u32::from_be_bytes(*length) as usize).checked_sub(4) {
        Some(length) if length <= MAX_BODY => Ok(Some((*tag, length))),
        _ => Err(SqlError::protocol("invalid message length")),
    }
}

/// The tag and body of the first message, once it is complete. A body over `limit` is an error at once.
pub fn message(input: &[u8], limit: usize) -> Result<Option<(u8, &[u8])>, SqlError> {
    match header(input)? {
        Some((_, length)) if length > limit => Err(SqlError::protocol("invalid message length")),
        Some((tag, length)) => Ok(input.get(HEADER..HEADER + length).map(|body| (tag, body))),
        None => Ok(None),
    }
}

/// Splits off a zero-terminated string.
pub fn string(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = input.iter().position(|byte| *byte == 0)?;
    Some((&input[..end], &input[end + 1..]))
}

/// Splits off a 32-bit number.
pub fn number(input: &[u8]) -> Option<(u32, &[u8])> {
    let (bytes, rest) = input.split_first_chunk()?;
    Some((u32::from_be_bytes(*bytes), rest))
}

/// Writes the header of a message whose body has this length.
pub fn put_header(out: &mut Vec<u8>, tag: u8, length: usize) {
    out.push(tag);
    out.extend_from_slice(&(length as u32 + 4).to_be_bytes());
}

/// Writes a message whose body consists of these parts.
pub fn put(out: &mut Vec<u8>, tag: u8, parts: &[&[u8]]) {
    put_header(out, tag, parts.iter().map(|part| part.len()).sum());
    for part in parts {
        out.extend_from_slice(part);
    }
}

/// Writes ReadyForQuery.
pub fn put_ready(out: &mut Vec<u8>, status: u8) {
    put(out, b'Z', &[&[status]]);
}

/// Writes ParameterStatus.
pub fn put_parameter(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    put(out, b'S', &[name, b"\0", value, b"\0"]);
}

/// Compares two secrets in a time that depends on their lengths only.
pub fn secrets_match(left: &[u8], right: &[u8]) -> bool {
    let difference = left
        .iter()
        .zip(right)
        .fold(0, |sum, (a, b)| std::hint::black_box(sum | (a ^ b)));
    left.len() == right.len() && difference == 0
}
