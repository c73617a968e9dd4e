//! The random requests of the differential test.

use anyhow::Result;

use crate::harness::node::Node;
use crate::scenarios::router::wire::{SYNC, Wire, bind, execute, message, parse, query};

/// Each setting that any role may change, with each value that is cheap to name. Those left out end or block a session,
/// make the server talk about itself, or belong to the socket.
const SETTINGS: &str = "
    SELECT name, value FROM pg_settings, unnest(CASE vartype
            WHEN 'bool' THEN '{on,off}' WHEN 'enum' THEN enumvals WHEN 'string' THEN ARRAY[setting]
            ELSE ARRAY[setting, least(setting::numeric + 1, max_val::numeric)::text] END) value
     WHERE context = 'user' AND name !~ '^(ha\\.|debug_|trace_|tcp_|log_|jit_)|timeout|deferrable|parallel_mode'
       AND name NOT IN ('exit_on_error', 'client_min_messages', 'temp_buffers', 'synchronous_commit',
                        'client_connection_check_interval')";

/// The settings that matter most, and so are drawn more often.
const COMMON_SETTINGS: &[(&str, &str)] = &[
    ("app.key", "é */ ,;=%"),
    ("app.key", "2"),
    ("application_name", "one"),
    ("application_name", ""),
    ("client_encoding", "LATIN1"),
    ("client_encoding", "UTF8"),
    ("client_min_messages", "error"),
    ("DateStyle", "German"),
    ("DateStyle", "ISO, DMY"),
    ("default_transaction_isolation", "serializable"),
    ("default_transaction_isolation", "repeatable read"),
    ("default_transaction_read_only", "on"),
    ("extra_float_digits", "-3"),
    ("IntervalStyle", "iso_8601"),
    ("log_statement", "none"),
    ("role", "admin"),
    ("role", "none"),
    ("search_path", "other"),
    ("search_path", "public"),
    ("session_authorization", "admin"),
    ("standard_conforming_strings", "off"),
    ("standard_conforming_strings", "on"),
    ("statement_timeout", "1h"),
    ("TimeZone", "Asia/Tokyo"),
    ("transform_null_equals", "off"),
    ("work_mem", "9MB"),
    ("work_mem", "much"),
];

/// These take one parameter of four bytes.
const WITH_PARAMETER: &[&str] = &[
    "SELECT count(*) FROM t WHERE price = $1",
    "SELECT (price + $1)::text FROM t",
    "SELECT $1::int4 + 1",
];

const STATEMENTS: &[&str] = &[
    "SELECT price FROM t",
    "SELECT * FROM t",
    "SELECT 'é' AS \"é\", 'a\\\\b'",
    "SELECT current_user, session_user, current_setting('app.key'), current_setting('is_superuser')",
    "SELECT make_timestamptz(2001, 2, 3, 4, 5, 6, 'UTC'), make_interval(days => 1), 1 / 3::float8",
    "SELECT name, setting, reset_val, source FROM pg_settings WHERE source IN ('client', 'session', 'user') \
     AND name !~ '^transaction_|read_only' ORDER BY 1",
    "SELECT name, statement, parameter_types, from_sql FROM pg_prepared_statements ORDER BY 1",
    "SHOW transaction_isolation",
    "SELECT 1 / (count(*) - 1) FROM t",
    "SELEC",
    "",
    "INSERT INTO public.numbered (a) VALUES (1)",
    "INSERT INTO public.numbered (a) VALUES (0)",
    "INSERT INTO public.numbered VALUES (5, 1)",
    "INSERT INTO public.numbered VALUES (5, 1), (DEFAULT, 1) RETURNING id",
    "INSERT INTO public.numbered (a) SELECT 1 WHERE false",
    "WITH n AS (INSERT INTO public.numbered (a) VALUES (1) RETURNING id) SELECT id FROM n",
    "INSERT INTO public.counted DEFAULT VALUES",
    "SELECT nextval('public.s')",
    "SELECT setval('public.s', 2000)",
    "SELECT currval('public.s')",
    "SELECT currval('public.numbered_id_seq')",
    "SELECT lastval()",
    "SELECT public.latest()",
    "BEGIN",
    "COMMIT",
    "ROLLBACK",
];

const COMMANDS: &[&str] = &[
    "BEGIN",
    "BEGIN ISOLATION LEVEL REPEATABLE READ",
    "BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY",
    "COMMIT",
    "COMMIT AND CHAIN",
    "ROLLBACK",
    "SAVEPOINT a",
    "RELEASE a",
    "ROLLBACK TO a",
    "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL READ COMMITTED, READ WRITE",
    "SET ROLE admin",
    "RESET ROLE",
    "SET SESSION AUTHORIZATION postgres",
    "RESET SESSION AUTHORIZATION",
    "RESET ALL",
    "DISCARD ALL",
    "DISCARD PLANS",
    "DISCARD SEQUENCES",
    "DEALLOCATE ALL",
    "PREPARE p AS SELECT 1",
    "EXECUTE p",
    "DEALLOCATE p",
    "DECLARE c CURSOR WITH HOLD FOR SELECT generate_series(1, 9)",
    "FETCH c",
    "CLOSE ALL",
];

/// The statements under the first two names have no parameter, and those under the others have one.
const NAMES: [&str; 4] = ["s0", "s1", "w0", "w1"];

pub(super) struct Generator {
    pub(super) random: fastrand::Rng,
    settings: Vec<(String, String)>,
    is_on_standby: bool,
}

impl Generator {
    pub(super) fn new(seed: u64, is_on_standby: bool, node: &Node) -> Result<Generator> {
        let rows = Wire::connect(node.port, "postgres", "postgres", &[])?.run(SETTINGS)?;
        let pairs = rows.lines().filter_map(|row| row.split_once('|'));
        Ok(Generator {
            random: fastrand::Rng::with_seed(seed),
            is_on_standby,
            settings: pairs
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
        })
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.random.usize(..from.len())]
    }

    pub(super) fn startup_parameters(&mut self) -> Vec<(&'static str, &'static str)> {
        let count = self.random.usize(..3);
        let mut parameters: Vec<_> = (0..count).map(|_| self.pick(COMMON_SETTINGS)).collect();
        if self.random.u8(..5) == 0 {
            parameters.push((
                "options",
                self.pick(&["-c role=admin", "-c app.key=start -c work_mem=5MB"]),
            ));
        }
        parameters
    }

    pub(super) fn schema_change(&mut self) -> &'static str {
        self.pick(&[
            "ALTER TABLE t ALTER price TYPE float4",
            "ALTER TABLE t ALTER price TYPE int4",
            "ALTER TABLE t DROP IF EXISTS email, ADD IF NOT EXISTS hash text DEFAULT 'secret'",
            "ALTER TABLE t DROP IF EXISTS hash, ADD IF NOT EXISTS email text DEFAULT 'a@example.com'",
            "REVOKE SELECT ON t FROM PUBLIC",
            "GRANT SELECT ON t TO PUBLIC",
        ])
    }

    pub(super) fn role_change(&mut self) -> &'static str {
        self.pick(&[
            "REVOKE admin FROM app",
            "GRANT admin TO app",
            "ALTER ROLE app SUPERUSER",
            "ALTER ROLE app NOSUPERUSER",
            "ALTER ROLE app SET work_mem = '6MB'",
            "ALTER ROLE app SET TimeZone = 'Europe/Oslo'",
            "ALTER ROLE app RESET ALL",
        ])
    }

    fn set(&mut self) -> String {
        let (name, value) = if self.random.u8(..3) == 0 {
            self.settings[self.random.usize(..self.settings.len())].clone()
        } else {
            let (name, value) = self.pick(COMMON_SETTINGS);
            (name.to_owned(), value.to_owned())
        };
        match self.random.u8(..7) {
            0 | 1 => format!("SET {name} = $v${value}$v$"),
            2 => format!("SET LOCAL {name} = $v${value}$v$"),
            3 | 4 => format!(
                "SELECT set_config('{name}', $v${value}$v$, {})",
                self.random.bool()
            ),
            5 => format!("SELECT public.run($r$SET {name} = $v${value}$v$$r$)"),
            _ => format!("RESET {name}"),
        }
    }

    /// One statement without parameters.
    fn text(&mut self) -> String {
        match self.random.u8(..20) {
            0..5 => self.set(),
            5..10 => self.pick(COMMANDS).to_owned(),
            10 => format!("DEALLOCATE {}", self.pick(&NAMES)),
            _ => self.pick(STATEMENTS).to_owned(),
        }
    }

    fn run_named(&mut self, name: &str) -> Vec<u8> {
        let parameter: Option<(bool, &[u8])> = match (name.starts_with('w'), self.random.bool()) {
            (false, _) => None,
            (true, true) => Some((true, &[0, 0, 0, 100])),
            (true, false) => Some((false, b"100")),
        };
        [
            bind(name, parameter, self.random.bool()),
            message(b'D', &[b"P\0"]),
            message(b'E', &[&[0; 5]]),
        ]
        .concat()
    }

    /// Gives each name a statement, of the few that several clients are likely to share.
    pub(super) fn prepare_all(&mut self) -> Vec<u8> {
        let mut messages = Vec::new();
        for name in NAMES {
            let texts = if name.starts_with('w') {
                WITH_PARAMETER
            } else {
                &STATEMENTS[..3]
            };
            messages.extend(parse(name, self.pick(texts)));
        }
        [&messages[..], SYNC].concat()
    }

    /// Messages of the extended protocol, without a Sync.
    fn step(&mut self) -> Vec<u8> {
        let name = self.pick(&NAMES);
        let text = self.pick(if name.starts_with('w') {
            WITH_PARAMETER
        } else {
            STATEMENTS
        });
        let close = message(b'C', &[b"S", name.as_bytes(), b"\0"]);
        match self.random.u8(..16) {
            0 => close,
            1 => parse(name, text),
            2 | 3 => [close, parse(name, text)].concat(),
            4 | 5 => [close, parse(name, text), self.run_named(name)].concat(),
            6..9 => [parse("", &self.text()), execute("")].concat(),
            _ => self.run_named(name),
        }
    }

    /// What a client with this transaction status sends next.
    pub(super) fn request(&mut self, status: u8, has_unnamed: &mut bool) -> Vec<u8> {
        let name = self.pick(&NAMES);
        let describe = |name: &str| message(b'D', &[b"S", name.as_bytes(), b"\0"]);
        let messages = match (std::mem::take(has_unnamed), self.random.u8(..24)) {
            (true, _) => self.run_named(""),
            (_, 0..12) if status == b'E' => return query(self.pick(&["ROLLBACK", "ROLLBACK TO a"])),
            (_, 0..7) => return query(&self.text()),
            (_, 7 | 8) => return query(&format!("{}; {}", self.text(), self.text())),
            (_, 9) => {
                return query(&format!(
                    "EXECUTE {name}{}",
                    if name.starts_with('w') { "(100)" } else { "" }
                ));
            }
            (_, 10) if status == b'I' && !self.is_on_standby => describe(name),
            (_, 11) => {
                *has_unnamed = true;
                let parse = parse("", self.pick(&STATEMENTS[..2]));
                [
                    parse,
                    if self.random.bool() {
                        describe("")
                    } else {
                        Vec::new()
                    },
                ]
                .concat()
            }
            (_, 12 | 13) => [self.step(), SYNC.to_vec(), self.step()].concat(),
            (_, 14 | 15) => [self.step(), self.step(), self.step()].concat(),
            _ => self.step(),
        };
        [&messages[..], SYNC].concat()
    }
}
