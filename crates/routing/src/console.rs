//! The console: PgBouncer's commands and result columns, so that its exporters and scripts work.

use pg_ha_router_api::backend::Setting;
use pg_ha_router_api::config::{Config, PoolMode};
use pg_ha_router_api::statistics::ClientRow;

use crate::lexer;
use crate::pool::Usage;
use crate::wire::{self, SqlError};

/// The longest command.
pub const MAX_COMMAND: usize = 4096;
/// Exporters read the first word and the number to decide which columns to expect.
const VERSION: &str = concat!("PgBouncer 1.18.0 (pg_ha_router ", env!("CARGO_PKG_VERSION"), ")");

/// What SHOW lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The pools.
    Pools,
    /// The clients.
    Clients,
    /// The backends.
    Servers,
    /// Totals by database.
    Stats,
    /// The databases.
    Databases,
    /// Counts of everything.
    Lists,
    /// The limits.
    Config,
    /// The version.
    Version,
}

/// A command. Those that take a database mean all without one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsoleCommand {
    /// An empty query, which drivers send as a ping.
    Empty,
    /// SHOW.
    Show(Subject),
    /// Hold new transactions, and return when the open ones have ended.
    Pause(Option<Vec<u8>>),
    /// End a pause.
    Resume(Option<Vec<u8>>),
    /// Replace the backends.
    Reconnect(Option<Vec<u8>>),
    /// Disconnect the clients, close the backends, and pause.
    Kill(Option<Vec<u8>>),
    /// Disconnect the client with this id.
    KillClient(u64),
    /// A SET of the kind that drivers send when they connect. It changes nothing.
    DriverSetting,
}

impl ConsoleCommand {
    /// Reads the text of a query.
    pub fn parse(text: &[u8]) -> Result<ConsoleCommand, SqlError> {
        let text = lexer::trim(text);
        let (verb, argument) = text.split_at(
            text.iter()
                .position(u8::is_ascii_whitespace)
                .unwrap_or(text.len()),
        );
        let argument = argument.trim_ascii();
        let database = match argument {
            b"" => None,
            [b'"', name @ .., b'"'] | name => Some(name.to_vec()),
        };
        let argument = argument.to_ascii_lowercase();
        let is_driver_setting = [
            "application_name",
            "client_encoding",
            "datestyle",
            "extra_float_digits",
            "timezone",
        ]
        .iter()
        .any(|name| argument.starts_with(name.as_bytes()));
        let id = str::from_utf8(&argument).ok().and_then(|id| id.parse().ok());
        if let Some(id) = id.filter(|_| verb.eq_ignore_ascii_case(b"kill_client")) {
            return Ok(ConsoleCommand::KillClient(id));
        }
        Ok(match (&*verb.to_ascii_lowercase(), &*argument) {
            (b"", _) => ConsoleCommand::Empty,
            (b"show", b"pools") => ConsoleCommand::Show(Subject::Pools),
            (b"show", b"clients") => ConsoleCommand::Show(Subject::Clients),
            (b"show", b"servers") => ConsoleCommand::Show(Subject::Servers),
            (b"show", b"stats") => ConsoleCommand::Show(Subject::Stats),
            (b"show", b"databases") => ConsoleCommand::Show(Subject::Databases),
            (b"show", b"lists") => ConsoleCommand::Show(Subject::Lists),
            (b"show", b"config") => ConsoleCommand::Show(Subject::Config),
            (b"show", b"version") => ConsoleCommand::Show(Subject::Version),
            (b"pause", _) => ConsoleCommand::Pause(database),
            (b"resume", _) => ConsoleCommand::Resume(database),
            (b"reconnect", _) => ConsoleCommand::Reconnect(database),
            (b"kill", _) => ConsoleCommand::Kill(database),
            (b"set", _) if is_driver_setting => ConsoleCommand::DriverSetting,
            _ => {
                return Err(SqlError::new("42601", format!("invalid console command \"{}\"", String::from_utf8_lossy(text))).hint(
                    "The commands are SHOW POOLS, CLIENTS, SERVERS, STATS, DATABASES, LISTS, CONFIG or VERSION, \
                     PAUSE, RESUME, RECONNECT or KILL with an optional database, and KILL_CLIENT with an id.",
                ));
            }
        })
    }

    /// Whether only a superuser may give it.
    pub fn needs_admin(&self) -> bool {
        !matches!(
            self,
            ConsoleCommand::Empty | ConsoleCommand::Show(_) | ConsoleCommand::DriverSetting
        )
    }
}

/// The settings that the console reports at login.
pub fn parameters(config: &Config) -> Vec<Setting> {
    [
        ("server_version", config.server_version.as_str()),
        ("server_encoding", "UTF8"),
        ("client_encoding", "UTF8"),
        ("DateStyle", "ISO"),
        ("TimeZone", "UTC"),
        ("integer_datetimes", "on"),
        ("standard_conforming_strings", "on"),
    ]
    .map(|(name, value)| (name.into(), value.into()))
    .into()
}

/// One pool, over all servers.
#[derive(Debug, Clone, Default)]
pub struct PoolSummary {
    /// The database.
    pub database: String,
    /// The role.
    pub user: String,
    /// Its clients.
    pub clients: u64,
    /// The clients that wait.
    pub waiting: u64,
    /// How long the first of them has waited.
    pub max_wait: u64,
    /// Backends that clients hold.
    pub held: u64,
    /// Free backends.
    pub idle: u64,
    /// Backends that are being opened.
    pub opening: u64,
    /// It is paused.
    pub is_paused: bool,
    /// Its totals.
    pub usage: Usage,
    /// The seconds over which they were counted.
    pub age: u64,
}

/// One backend.
#[derive(Debug, Clone, Default)]
pub struct ServerSummary {
    /// The database.
    pub database: String,
    /// The role.
    pub user: String,
    /// A client holds it.
    pub is_active: bool,
    /// Its server's name.
    pub node_name: String,
    /// Its process id.
    pub pid: i64,
}

/// Everything that SHOW can list.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// The pools.
    pub pools: Vec<PoolSummary>,
    /// The clients.
    pub clients: Vec<ClientRow>,
    /// The backends.
    pub servers: Vec<ServerSummary>,
}

enum Cell {
    Text(String),
    Number(u64),
}

fn text(value: &str) -> Cell {
    Cell::Text(value.to_owned())
}

/// Writes a result. The columns are separated by spaces, and those that begin with `#` are numbers.
fn put_table(columns: &str, rows: impl IntoIterator<Item = Vec<Cell>>, out: &mut Vec<u8>) {
    const TEXT: (u32, i16) = (25, -1);
    const BIGINT: (u32, i16) = (20, 8);
    let count = (columns.split(' ').count() as u16).to_be_bytes();
    let mut description = count.to_vec();
    for column in columns.split(' ') {
        let (name, (oid, size)) = column
            .strip_prefix('#')
            .map_or((column, TEXT), |name| (name, BIGINT));
        description.extend(
            [
                name.as_bytes(),
                &[0; 7],
                &oid.to_be_bytes(),
                &size.to_be_bytes(),
                &[255; 4],
                &[0; 2],
            ]
            .concat(),
        );
    }
    wire::put(out, b'T', &[&description]);
    for row in rows {
        let mut body = count.to_vec();
        for cell in row {
            let value = match cell {
                Cell::Text(text) => text,
                Cell::Number(number) => number.to_string(),
            };
            body.extend([&(value.len() as u32).to_be_bytes(), value.as_bytes()].concat());
        }
        wire::put(out, b'D', &[&body]);
    }
    wire::put(out, b'C', &[b"SHOW\0"]);
}

/// The pools added up by database.
fn by_database(pools: &[PoolSummary]) -> Vec<PoolSummary> {
    let mut sums: Vec<PoolSummary> = Vec::new();
    for pool in pools {
        match sums.iter_mut().find(|sum| sum.database == pool.database) {
            Some(sum) => {
                (sum.held, sum.idle, sum.age) =
                    (sum.held + pool.held, sum.idle + pool.idle, sum.age.max(pool.age));
                sum.usage.add(pool.usage);
            }
            None => sums.push(pool.clone()),
        }
    }
    sums
}

/// Writes the result of SHOW.
#[expect(clippy::too_many_lines, reason = "one table for each subject")]
pub fn show(subject: Subject, snapshot: &Snapshot, config: &Config, out: &mut Vec<u8>) {
    use Cell::Number;
    let mode = if config.mode == PoolMode::Session {
        "session"
    } else {
        "transaction"
    };
    let pools = &snapshot.pools;
    match subject {
        Subject::Version => put_table("version", [vec![text(VERSION)]], out),
        Subject::Pools => put_table(
            "database user #cl_active #cl_waiting #cl_active_cancel_req #cl_waiting_cancel_req #sv_active \
             #sv_active_cancel #sv_being_canceled #sv_idle #sv_used #sv_tested #sv_login #maxwait #maxwait_us pool_mode",
            pools.iter().map(|pool| {
                let (active, wait) = (pool.clients.saturating_sub(pool.waiting), pool.max_wait);
                let numbers = [
                    active,
                    pool.waiting,
                    0,
                    0,
                    pool.held,
                    0,
                    0,
                    pool.idle,
                    0,
                    0,
                    pool.opening,
                    wait / 1_000_000,
                    wait % 1_000_000,
                ];
                let names = [text(&pool.database), text(&pool.user)];
                names
                    .into_iter()
                    .chain(numbers.map(Number))
                    .chain([text(mode)])
                    .collect()
            }),
            out,
        ),
        Subject::Clients => put_table(
            "type user database state addr #port #remote_pid tls application_name pinned activity #activity_us #id",
            snapshot.clients.iter().map(|client| {
                vec![
                    text("C"),
                    text(&client.role_name),
                    text(&client.database),
                    text(if client.state == "waiting" {
                        "waiting"
                    } else {
                        "active"
                    }),
                    text(&client.client_addr),
                    Number(client.client_port.into()),
                    Number(client.backend_pid.map_or(0, |pid| pid.unsigned_abs().into())),
                    text(if client.ssl { "on" } else { "" }),
                    text(&client.application_name),
                    text(client.pinned.as_deref().unwrap_or_default()),
                    text(&client.state),
                    Number(client.busy_for_us.unwrap_or(0)),
                    Number(client.id),
                ]
            }),
            out,
        ),
        Subject::Servers => put_table(
            "type user database state addr #remote_pid",
            snapshot.servers.iter().map(|server| {
                let state = if server.is_active { "active" } else { "idle" };
                let names = ["S", &server.user, &server.database, state, &server.node_name].map(text);
                names
                    .into_iter()
                    .chain([Number(server.pid.unsigned_abs())])
                    .collect()
            }),
            out,
        ),
        Subject::Stats => put_table(
            "database #total_xact_count #total_query_count #total_received #total_sent #total_xact_time \
             #total_query_time #total_wait_time #avg_xact_count #avg_query_count #avg_recv #avg_sent #avg_xact_time \
             #avg_query_time #avg_wait_time #total_requests",
            by_database(pools).iter().map(|sum| {
                let Usage {
                    transactions,
                    queries,
                    received,
                    sent,
                    transaction_time,
                    query_time,
                    wait_time,
                } = sum.usage;
                let (counts, times) = (
                    [transactions, queries, received, sent],
                    [transaction_time, query_time, wait_time],
                );
                let rates = counts.map(|count| count / sum.age.max(1));
                let means = [
                    transaction_time / transactions.max(1),
                    query_time / queries.max(1),
                    wait_time / transactions.max(1),
                ];
                // Debian's exporter still reads the last column, which PgBouncer had before 1.8.
                let numbers = [&counts[..], &times, &rates, &means, &[queries]].concat();
                [text(&sum.database)]
                    .into_iter()
                    .chain(numbers.into_iter().map(Number))
                    .collect()
            }),
            out,
        ),
        Subject::Databases => put_table(
            "name host #port database force_user #pool_size #min_pool_size #reserve_pool pool_mode #max_connections \
             #current_connections #paused #disabled",
            by_database(pools).iter().map(|sum| {
                vec![
                    text(&sum.database),
                    text(""),
                    Number(config.server_port.into()),
                    text(&sum.database),
                    text(""),
                    Number(config.pool_size.into()),
                    Number(0),
                    Number(0),
                    text(mode),
                    Number(0),
                    Number(sum.held + sum.idle),
                    Number(sum.is_paused.into()),
                    Number(0),
                ]
            }),
            out,
        ),
        Subject::Lists => {
            let users: std::collections::BTreeSet<_> = pools.iter().map(|pool| &pool.user).collect();
            let logins = snapshot
                .clients
                .iter()
                .filter(|client| client.state == "login")
                .count();
            let counts = [
                ("databases", by_database(pools).len()),
                ("users", users.len()),
                ("pools", pools.len()),
                ("free_clients", 0),
                ("used_clients", snapshot.clients.len() - logins),
                ("login_clients", logins),
                ("free_servers", 0),
                ("used_servers", snapshot.servers.len()),
                ("dns_names", 0),
                ("dns_zones", 0),
                ("dns_queries", 0),
                ("dns_pending", 0),
            ];
            put_table(
                "list #items",
                counts.map(|(name, count)| vec![text(name), Number(count as u64)]),
                out,
            );
        }
        Subject::Config => {
            let settings = [
                ("default_pool_size", config.pool_size.to_string()),
                ("listen_port", config.port.to_string()),
                ("max_client_conn", config.max_clients.to_string()),
                ("max_user_connections", "0".to_owned()),
                ("pool_mode", mode.to_owned()),
                ("query_wait_timeout", (config.wait_timeout_ms / 1000).to_string()),
                ("server_idle_timeout", (config.idle_timeout_ms / 1000).to_string()),
            ];
            let rows = settings.map(|(key, value)| vec![text(key), Cell::Text(value), text(""), text("no")]);
            put_table("key value default changeable", rows, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_keep_the_case_of_their_database() {
        let parse = |text: &str| ConsoleCommand::parse(text.as_bytes());
        assert_eq!(parse(" Show  POOLS ;"), Ok(ConsoleCommand::Show(Subject::Pools)));
        assert_eq!(
            parse("pause \"My db\""),
            Ok(ConsoleCommand::Pause(Some(b"My db".to_vec())))
        );
        assert_eq!(parse("KILL_CLIENT 7;"), Ok(ConsoleCommand::KillClient(7)));
        assert_eq!(parse("kill_client all").unwrap_err().code, "42601");
        assert_eq!(parse(";"), Ok(ConsoleCommand::Empty));
        assert_eq!(parse("set max_client_conn = 1").unwrap_err().code, "42601");
    }
}
