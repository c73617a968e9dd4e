//! `pg_ha diff` and `pg_ha repair`: compare tables between groups, and make them equal.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use pg_ha_model::Conninfo;
use serde_json::Value;

use crate::cluster::connection::{Connection, Parameter};
use crate::cluster::session::Session;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output::{self, Progress};

/// The most rows that a table shows. The others are only counted, so that memory stays bounded.
const SHOWN: usize = 1000;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, clap::Args)]
pub(crate) struct DiffOptions {
    /// The table [default: all replicated tables]
    table: Option<String>,
    /// Compare this database only [default: all, unless the connection names a further one]
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// Compare with this node only
    #[arg(long)]
    node: Option<String>,
    /// Print JSON, with both versions of each row
    #[arg(long)]
    json: bool,
    /// How much each node may read per second, such as 50MB [default: ha.compare_max_rate]
    #[arg(long, value_name = "SIZE")]
    max_rate: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RepairOptions {
    /// The table [default: all that differ]
    table: Option<String>,
    /// Repair this database only [default: all, unless the connection names a further one]
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// The node whose rows win [default: the newer row wins, and missing rows are skipped]
    #[arg(long, value_name = "NODE")]
    source: Option<String>,
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// How much each node may read per second, such as 50MB [default: ha.compare_max_rate]
    #[arg(long, value_name = "SIZE")]
    max_rate: Option<String>,
}

/// The first rows of a result, and counts of all.
#[derive(Default)]
struct Tally {
    shown: Vec<Value>,
    total: usize,
    /// The rows that are undecided or skipped.
    open: usize,
}

impl Tally {
    fn add(&mut self, row: Value) {
        self.total += 1;
        self.open +=
            usize::from(row["kind"] == "undecided" || output::text(&row["action"]).starts_with("skip"));
        if self.shown.len() < SHOWN {
            self.shown.push(row);
        }
    }

    fn print(&self, columns: &[(&str, &str)], none: &str) {
        output::print_rows(&self.shown, false, columns, none);
        if self.total > self.shown.len() {
            say!(
                "... and {} more, {} in all.",
                self.total - self.shown.len(),
                self.total
            );
        }
    }
}

/// Prints the rows that differ. Returns whether no difference is confirmed.
pub(crate) fn diff(session: Session, parameters: &Conninfo, options: &DiffOptions) -> Result<bool> {
    let scope = Scope {
        database: options.database.as_deref(),
        table: options.table.as_deref(),
        node: options.node.as_deref(),
    };
    let (sessions, are_several) = scope.sessions(session, parameters, &options.max_rate)?;
    let mut tally = Tally::default();
    // A row is printed when it is known whether a comma follows it.
    let mut previous: Option<String> = None;
    for session in &sessions {
        let table = qualify(&session.connection, scope.table)?;
        let each = |mut row: Value| {
            if are_several {
                row["database"] = session.connection.database().into();
            }
            if options.json {
                match previous.replace(row.to_string()) {
                    Some(previous) => say!("  {previous},"),
                    None => say!("["),
                }
            }
            tally.add(row);
        };
        each_row(
            session,
            "SELECT * FROM ha.table_diff($1, $2)",
            &[&table, &options.node],
            each,
        )?;
    }
    let columns = [
        ("database", "Database"),
        ("relation", "Table"),
        ("node_name", "Compared with"),
        ("kind", "Difference"),
        ("key", "Key"),
    ];
    match previous {
        Some(last) => say!("  {last}\n]"),
        None if options.json => say!("[]"),
        None => tally.print(&columns, "No differences."),
    }
    Ok(tally.open == tally.total)
}

/// Makes the tables equal. Returns whether nothing is left to repair.
pub(crate) fn repair(session: Session, parameters: &Conninfo, options: &RepairOptions) -> Result<bool> {
    let scope = Scope {
        database: options.database.as_deref(),
        table: options.table.as_deref(),
        node: options.source.as_deref(),
    };
    let (sessions, are_several) = scope.sessions(session, parameters, &options.max_rate)?;
    let mut is_equal = true;
    for session in sessions {
        if are_several {
            say!(
                "Database \"{}\":",
                output::printable(&session.connection.database())
            );
        }
        is_equal &= repair_database(session, options)?;
    }
    Ok(is_equal)
}

fn repair_database(session: Session, options: &RepairOptions) -> Result<bool> {
    let mut tables: BTreeSet<String> = qualify(&session.connection, options.table.as_deref())?
        .into_iter()
        .collect();
    if tables.is_empty() {
        each_row(
            &session,
            "SELECT DISTINCT relation FROM ha.table_diff()",
            &[],
            |row| {
                tables.insert(output::text(&row["relation"]));
            },
        )?;
    }
    let run = |dry_run: bool| -> Result<Tally> {
        let sql = "SELECT $1::text AS relation, * FROM ha.table_repair($1::text::regclass, $2, $3)";
        let mut tally = Tally::default();
        for table in &tables {
            each_row(
                &session,
                sql,
                &[table, &options.source, &dry_run.to_string()],
                |row| tally.add(row),
            )?;
        }
        Ok(tally)
    };
    let plan = run(true)?;
    let columns = [
        ("relation", "Table"),
        ("node_name", "Node"),
        ("key", "Key"),
        ("action", "Action"),
    ];
    plan.print(&columns, "Nothing to repair.");
    if options.dry_run || plan.open == plan.total {
        return Ok(plan.total == 0);
    }
    output::confirm(
        "The rows above will be changed or deleted. That cannot be undone.",
        options.yes,
    )?;
    let done = run(false)?;
    say!(
        "\nRows repaired: {}. Rows skipped: {}.",
        done.total - done.open,
        done.open
    );
    // This replaces the results that the doctor reports.
    let mut left = false;
    for table in &tables {
        let sql = "SELECT count(*) AS rows FROM ha.table_diff($1::text::regclass) WHERE kind <> 'undecided'";
        each_row(&session, sql, &[table], |row| {
            if row["rows"] != 0 {
                say!(
                    "Rows of {} that still differ: {}.",
                    output::printable(table),
                    row["rows"]
                );
                left = true;
            }
        })?;
    }
    Ok(done.open == 0 && !left)
}

/// The options that choose among the databases.
struct Scope<'a> {
    database: Option<&'a str>,
    table: Option<&'a str>,
    node: Option<&'a str>,
}

impl Scope<'_> {
    /// A session with the primary in each chosen database, with this rate limit; and whether the server has several.
    fn sessions(
        &self,
        session: Session,
        parameters: &Conninfo,
        max_rate: &Option<String>,
    ) -> Result<(Vec<Session>, bool)> {
        let first = session.into_primary()?;
        let names = first.databases();
        let connected = parameters
            .get("dbname")
            .map(str::to_owned)
            .or_else(|| std::env::var("PGDATABASE").ok());
        let connected = connected.filter(|name| names[1..].contains(name));
        let mut sessions = match self.database.or(connected.as_deref()) {
            Some(name) if names.iter().any(|known| known == name) => vec![first.in_database(name)?],
            Some(name) => {
                return Err(Error::new(format!("database \"{name}\" is not replicated"))
                    .detail(format!("The replicated databases are: {}.", names.join(", "))));
            }
            None => {
                let further = first.in_further_databases()?;
                std::iter::once(first).chain(further).collect()
            }
        };
        let has_peer = |session: &Session| {
            self.node
                .map_or(session.groups().len() > 1, |node| session.node(node).is_ok())
        };
        let fits = sessions
            .iter()
            .map(|session| has_peer(session) && has_table(&session.connection, self.table));
        let mut fits = fits.collect::<Vec<_>>();
        if !fits.contains(&true) {
            // The server says what is wrong.
            fits[0] = true;
        }
        for (session, _) in sessions
            .iter()
            .zip(&fits)
            .filter(|(_, fits)| !**fits && self.table.is_none())
        {
            let name = session.connection.database();
            output::warn(&format!(
                "database \"{name}\" is left out: it is not replicated with the other groups"
            ));
        }
        let mut fits = fits.into_iter();
        sessions.retain(|_| fits.next() == Some(true));
        // A comparison can take hours, and must not outlive a command that is killed.
        for session in &sessions {
            session
                .connection
                .execute("SET client_connection_check_interval = '1s'", &[])?;
        }
        for session in sessions.iter().filter(|_| max_rate.is_some()) {
            let sql = "SELECT set_config('ha.compare_max_rate', $1, false)";
            session.connection.execute(sql, &[max_rate])?;
        }
        Ok((sessions, names.len() > 1))
    }
}

fn has_table(connection: &Connection, table: Option<&str>) -> bool {
    let is_found = qualify(connection, table).is_ok();
    if !is_found {
        _ = connection.execute("ROLLBACK", &[]);
    }
    is_found
}

/// Runs a comparison or repair, shows its progress, and then passes each row to `each` as a JSON object.
fn each_row(
    session: &Session,
    sql: &str,
    parameters: &[&dyn Parameter],
    mut each: impl FnMut(Value),
) -> Result<()> {
    let connection = &session.connection;
    let declare =
        format!("DECLARE found NO SCROLL CURSOR WITH HOLD FOR SELECT to_json(q) AS object FROM ({sql}) q");
    with_progress(session, || {
        connection.cancelable(|connection| connection.execute(&declare, parameters))
    })?;
    loop {
        let rows = connection.query("FETCH 1000 FROM found", &[])?;
        if rows.iter().next().is_none() {
            return connection.execute("CLOSE found", &[]);
        }
        for row in rows.iter() {
            each(
                serde_json::from_str(row.text("object"))
                    .context(|| "could not read the server's answer".to_owned())?,
            );
        }
    }
}

/// Runs `work`, and meanwhile shows the progress of the session's comparison, which it reads on a second connection.
fn with_progress(session: &Session, work: impl FnOnce() -> Result<()>) -> Result<()> {
    const QUERY: &str = "SELECT percent, concat_ws(', ', phase || coalesce(' ' || relation || ' with ' || node_name, ''), \
                                CASE WHEN tables_total > 1 THEN format('%s of %s done', tables_done, tables_total) END, \
                                'differences: ' || nullif(differences, 0)) AS detail \
                           FROM ha.status_compare WHERE pid = $1";
    let pid = session.connection.value("SELECT pg_backend_pid()", &[])?;
    let (login, node) = (&session.login, session.node(&session.name)?);
    let (running, ended) = mpsc::channel::<()>();
    let watch = move || -> Result<()> {
        let goes_on = || ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout);
        if !goes_on() {
            return Ok(());
        }
        let (connection, mut progress) = (login.connect(node)?, Progress::new("comparing"));
        while goes_on() {
            for row in connection.query(QUERY, &[&pid])?.iter() {
                progress.update(row.text("percent").parse().ok(), row.text("detail"));
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        // The comparison goes on without its progress, if that cannot be read.
        scope.spawn(move || drop(watch()));
        let _until_done = running;
        work()
    })
}

/// The table's name with its schema, looked up on the user's own search path.
fn qualify(connection: &Connection, table: Option<&str>) -> Result<Option<String>> {
    connection.execute("BEGIN", &[])?;
    connection.execute("SET LOCAL search_path TO DEFAULT", &[])?;
    let oid = connection.value("SELECT $1::pg_catalog.regclass::pg_catalog.oid", &[&table])?;
    connection.execute("COMMIT", &[])?;
    connection.value("SELECT $1::oid::regclass", &[&oid])
}
