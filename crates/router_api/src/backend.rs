//! The exchange between the router and a backend that it has opened.
//!
//! The backend reports its session state in a ParameterStatus message just before ReadyForQuery. The router sends
//! [directives](crate::directive).

use std::fmt::{self, Write};

use pg_ha_model::{TooOld, require_release};

use crate::outcome::{Bookmark, ServerRun};

/// The startup parameter that marks a backend as the router's.
pub const MARKER: &str = "ha.router_backend";
/// The name of the ParameterStatus message that carries a [`BackendReport`].
pub const REPORT: &str = "ha.router";
/// The end of a `BEGIN` that the router has answered already. A request may be behind it, so the backend exits if it fails.
pub const BEGIN_ALONE: &str = "; /*pg_ha deferred*/";
/// The same, if a request is behind it. The backend sends both answers together.
pub const BEGIN_WITH_REQUEST: &str = "; /*pg_ha pipelined*/";
/// How the names of the router's prepared statements begin.
pub const STATEMENT_PREFIX: &str = "pg_ha_router_";
/// The state of a new backend.
pub const EMPTY_STATE: &str = ";";

/// A setting's name and value, in the server's encoding.
pub type Setting = (Vec<u8>, Vec<u8>);

/// The settings of a session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionState {
    /// The settings of the startup packet, to which RESET returns.
    pub startup: Vec<Setting>,
    /// Those made by SET.
    pub session: Vec<Setting>,
}

impl SessionState {
    /// The state as a text that is safe in a SQL comment, in any encoding: `name=value,...;name=value,...`.
    pub fn encode(&self) -> String {
        let list = |settings: &[Setting]| {
            let pairs = settings
                .iter()
                .map(|(name, value)| format!("{}={}", Escaped(name), Escaped(value)));
            pairs.collect::<Vec<_>>().join(",")
        };
        format!("{};{}", list(&self.startup), list(&self.session))
    }

    /// The reverse of [`SessionState::encode`].
    pub fn decode(text: &str) -> Option<SessionState> {
        let list = |text: &str| {
            text.split_terminator(',')
                .map(|pair| {
                    pair.split_once('=')
                        .and_then(|(name, value)| unescape(name).zip(unescape(value)))
                })
                .collect::<Option<Vec<_>>>()
        };
        let (startup, session) = text.split_once(';')?;
        Some(SessionState {
            startup: list(startup)?,
            session: list(session)?,
        })
    }

    /// The value that a setting has in this state, if the session has set it.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        let mut settings = self.startup.iter().chain(&self.session);
        settings
            .rfind(|(known, _)| known.eq_ignore_ascii_case(name.as_bytes()))
            .map(|(_, value)| &value[..])
    }
}

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-')
}

/// Shows bytes as letters, digits and `_.-%`.
pub struct Escaped<'a>(pub &'a [u8]);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| {
            if is_plain(*byte) {
                formatter.write_char(char::from(*byte))
            } else {
                write!(formatter, "%{byte:02x}")
            }
        })
    }
}

/// The reverse of [`Escaped`]. The result has no zero byte.
pub fn unescape(text: &str) -> Option<Vec<u8>> {
    let (mut bytes, mut rest) = (Vec::new(), text.bytes());
    while let Some(byte) = rest.next() {
        let mut digit = || char::from(rest.next()?).to_digit(16);
        bytes.push(match byte {
            b'%' => Some((digit()? * 16 + digit()?) as u8).filter(|byte| *byte != 0)?,
            _ => Some(byte).filter(|byte| is_plain(*byte))?,
        });
    }
    Some(bytes)
}

/// Session state that cannot move to another backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pin {
    /// LISTEN.
    Listen,
    /// A session-level advisory lock.
    AdvisoryLock,
    /// A temporary table or other temporary object.
    Temporary,
    /// A cursor WITH HOLD.
    Cursor,
    /// A statement made by PREPARE.
    Prepare,
    /// What nothing resets: LOAD, a random seed, or the state of an extension or a language.
    Process,
    /// Settings that the role could not set by itself, or that are too large.
    Settings,
    /// `ha.router_pin`.
    Requested,
}

/// The reasons as the status view shows them, in the order of [`Pin`].
const PIN_NAMES: [&str; 8] = [
    "LISTEN",
    "advisory lock",
    "temporary object",
    "held cursor",
    "PREPARE",
    "process state",
    "settings",
    "ha.router_pin",
];

/// A set of [`Pin`]s.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pins(u8);

impl Pins {
    /// Adds or removes one.
    pub fn set(&mut self, pin: Pin, present: bool) {
        self.0 = self.0 & !(1 << pin as u8) | u8::from(present) << pin as u8;
    }

    /// Whether it has this one.
    pub fn has(self, pin: Pin) -> bool {
        self.0 & 1 << pin as u8 != 0
    }

    /// Whether the session is pinned.
    pub fn any(self) -> bool {
        self.0 != 0
    }

    /// The others.
    pub fn without(mut self, pin: Pin) -> Pins {
        self.set(pin, false);
        self
    }

    /// The reasons as a list; None if there is none.
    pub fn describe(self) -> Option<String> {
        let names = PIN_NAMES
            .iter()
            .enumerate()
            .filter(|(bit, _)| self.0 & 1 << bit != 0);
        self.any()
            .then(|| names.map(|(_, name)| *name).collect::<Vec<_>>().join(", "))
    }
}

/// Flags that are always set, and never read. A router of [`pg_ha_model::Release::PREVIOUS`] refuses a backend without them.
const ABILITIES: u16 = 512 | 4096 | 8192;

/// A backend's report. It is sent only when something has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackendReport<'a> {
    /// What ties the session to this backend.
    pub pins: Pins,
    /// The session's `ha.router_split_reads`.
    pub split_reads: bool,
    /// The session's `ha.router_read_your_writes`.
    pub read_your_writes: bool,
    /// The last request had a statement that must run on the primary.
    pub needs_primary: bool,
    /// The router's prepared statements may be gone.
    pub dropped_statements: bool,
    /// The running statement waits for a switchover, whose drain must therefore not wait for it.
    pub awaits_switchover: bool,
    /// The end of the last commit, or after [`crate::directive::Directive::Await`] the replay position; 0 if there is no new one.
    pub position: u64,
    /// The encoded [`SessionState`], if it may have changed.
    pub state: Option<&'a str>,
    /// An administrator ends this backend, and its server goes on.
    pub is_terminated: bool,
    /// The last request has called `pg_backend_pid()`.
    pub has_shown_pid: bool,
    /// The server's system identifier, within which OIDs keep their meaning.
    pub catalog: u64,
    /// The session's `idle_session_timeout`.
    pub idle_timeout_ms: u64,
    /// A digest of what a login takes from the catalogs. It is sent at the start and after the check of a login; else 0.
    pub login: u64,
    /// Changes of the session's [`crate::sequences::SequenceValues`].
    pub sequences: &'a str,
    /// The `ha.router_pool_limit` that the backend started with.
    pub pool_limit: u32,
    /// A notification has arrived that the client gets from a shared listener.
    pub was_notified: bool,
    /// How many of them the session has sent itself.
    pub own_notifications: u32,
    /// The session's [list of channels](crate::listen), if it may have changed.
    pub channels: Option<&'a str>,
    /// The session's `ha.router_retry`.
    pub retry: bool,
    /// Its transactions may commit on other servers, where they leave no tag.
    pub acts_elsewhere: bool,
    /// It tags its commits from the next request on. Sent once, and again when the WAL has moved far.
    pub bookmark: Option<Bookmark>,
    /// Its server, if that is a primary. Sent once.
    pub server_run: Option<ServerRun>,
    /// The version of its library. Sent once, unless the server is too old.
    pub version: Option<&'a str>,
}

impl<'a> BackendReport<'a> {
    /// Refuses the server of a first report if it is too old.
    pub fn require_release(&self) -> Result<(), TooOld> {
        let version = self
            .version
            .ok_or_else(|| TooOld::without_version("the server"))?;
        require_release("the server", version)
    }

    /// The value of the ParameterStatus message.
    pub fn encode(&self) -> String {
        let flags = [
            (2, self.split_reads),
            (4, self.read_your_writes),
            (8, self.needs_primary),
            (16, self.dropped_statements),
            (32, self.awaits_switchover),
            (64, self.is_terminated),
            (128, self.has_shown_pid),
            (256, self.was_notified),
            (1024, self.retry),
            (2048, self.acts_elsewhere),
        ];
        let flags = flags
            .iter()
            .fold(ABILITIES, |all, (bits, is_set)| all | (bits * u16::from(*is_set)));
        let state = self.state.unwrap_or_default();
        let mut text = String::with_capacity(128 + state.len() + self.sequences.len());
        for number in [self.pins.0.into(), flags.into(), self.position] {
            push_hex(&mut text, number);
            text.push(' ');
        }
        text.push_str(state);
        for number in [self.catalog, self.idle_timeout_ms, self.login] {
            text.push(' ');
            push_hex(&mut text, number);
        }
        text.push(' ');
        text.push_str(self.sequences);
        for number in [self.pool_limit, self.own_notifications] {
            text.push(' ');
            push_hex(&mut text, number.into());
        }
        // Writing to a string cannot fail.
        if let Some(channels) = self.channels {
            _ = write!(text, " :{channels}");
        }
        if let Some(version) = self.version {
            _ = write!(text, " ={version}");
        }
        if let Some(run) = self.server_run {
            _ = write!(text, " @{run}");
        }
        if let Some(bookmark) = self.bookmark {
            _ = write!(text, " !{bookmark}");
        }
        text
    }

    /// The reverse of [`BackendReport::encode`]. Later versions may add flags, and fields at the end. The shorter
    /// report of a backend that is too old is read too, so that it gets its refusal.
    pub fn decode(value: &'a [u8]) -> Option<BackendReport<'a>> {
        let mut fields = str::from_utf8(value).ok()?.split(' ');
        let mut number = || u64::from_str_radix(fields.next()?, 16).ok();
        let (pins, flags, position) = (number()?, number()?, number()?);
        let state = Some(fields.next()?).filter(|state| !state.is_empty());
        let mut optional = || {
            fields
                .next()
                .map_or(Some(0), |field| u64::from_str_radix(field, 16).ok())
        };
        let (catalog, idle_timeout_ms, login) = (optional()?, optional()?, optional()?);
        let sequences = fields.next().unwrap_or_default();
        let mut count = || u32::from_str_radix(fields.next()?, 16).ok();
        let (pool_limit, own_notifications) = (count().unwrap_or(0), count().unwrap_or(0));
        // Each of the remaining fields is optional, and has its own first character.
        let marked = |mark: char| fields.clone().find_map(|field| field.strip_prefix(mark));
        Some(BackendReport {
            pins: Pins(pins.try_into().ok()?),
            split_reads: flags & 2 != 0,
            read_your_writes: flags & 4 != 0,
            needs_primary: flags & 8 != 0,
            dropped_statements: flags & 16 != 0,
            awaits_switchover: flags & 32 != 0,
            position,
            state,
            is_terminated: flags & 64 != 0,
            has_shown_pid: flags & 128 != 0,
            catalog,
            idle_timeout_ms,
            login,
            sequences,
            pool_limit,
            was_notified: flags & 256 != 0,
            own_notifications,
            channels: marked(':'),
            retry: flags & 1024 != 0,
            acts_elsewhere: flags & 2048 != 0,
            bookmark: marked('!').and_then(Bookmark::decode),
            server_run: marked('@').and_then(ServerRun::decode),
            version: marked('='),
        })
    }
}

/// As `{:x}` does. Each commit is reported, and `fmt` would take most of the report's time.
fn push_hex(text: &mut String, number: u64) {
    for place in (0..=number.checked_ilog2().unwrap_or(0) / 4).rev() {
        let digit = (number >> (4 * place)) as u8 & 15;
        text.push(char::from(digit + if digit < 10 { b'0' } else { b'a' - 10 }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_as_fmt_writes_them() {
        let powers = (0..64).flat_map(|bit| [(1 << bit) - 1, 1 << bit]);
        for number in powers.chain([0x0123_4567_89ab_cdef, u64::MAX]) {
            let mut text = String::new();
            push_hex(&mut text, number);
            assert_eq!(text, format!("{number:x}"));
        }
    }

    #[test]
    fn any_value_stays_one_word() {
        let state = SessionState {
            startup: vec![(b"a.b".to_vec(), (1..=255).collect())],
            session: vec![(b"c".to_vec(), b"*/; DROP".to_vec()), (b"d".to_vec(), Vec::new())],
        };
        let text = state.encode();
        assert!(text.is_ascii() && !text.contains(['*', '/', ' ', '\'', '\\']));
        assert_eq!(SessionState::decode(&text), Some(state));
        assert_eq!(SessionState::default().encode(), EMPTY_STATE);
        assert_eq!(SessionState::decode("a=%00;"), None);
    }

    #[test]
    fn a_report_keeps_its_form() {
        let mut report = BackendReport {
            split_reads: true,
            position: 255,
            state: Some(";a=1"),
            ..Default::default()
        };
        report.pins.set(Pin::Temporary, true);
        report.pins.set(Pin::Listen, true);
        assert_eq!(report.encode(), "5 3202 ff ;a=1 0 0 0  0 0");
        assert_eq!(BackendReport::decode(report.encode().as_bytes()), Some(report));
        assert_eq!(report.pins.describe().unwrap(), "LISTEN, temporary object");
        (report.state, report.catalog, report.login, report.sequences) = (None, 10, 11, "-");
        (report.pool_limit, report.was_notified, report.channels) = (3, true, Some("n,"));
        assert_eq!(report.encode(), "5 3302 ff  a 0 b - 3 0 :n,");
        assert_eq!(BackendReport::decode(report.encode().as_bytes()), Some(report));
        (report.channels, report.retry, report.bookmark) = (None, true, Some(Bookmark::default()));
        report.version = Some("9.1.0");
        assert_eq!(report.encode(), "5 3702 ff  a 0 b - 3 0 =9.1.0 !0,0,0,0,0,0");
        assert_eq!(BackendReport::decode(report.encode().as_bytes()), Some(report));
    }

    #[test]
    fn a_first_report_tells_whether_its_server_is_too_old() {
        for (text, passes) in [
            ("0 0 0 ", false),
            ("0 600 0  a 0 b  0 0", false),
            ("0 3600 0  a 0 b  0 0", false),
            ("0 3600 0  a 0 b  0 0 =0.0.9", false),
            ("0 3600 0  a 0 b  0 0 =99.0.0", true),
        ] {
            let report = BackendReport::decode(text.as_bytes()).unwrap();
            assert_eq!(report.require_release().is_ok(), passes, "{text}");
        }
    }
}
