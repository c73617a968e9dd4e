//! The statements benchmark (`--parts statements`): what pg_ha adds to each DDL statement, to each statement of a long text
//! and to each large object, in a database of many tables.

use std::fmt::Write;

use anyhow::{Result, ensure};
use testkit::command::run as run_command;
use testkit::group::literal;
use testkit::instance::Instance;

use super::cluster::{join_at, start};
use super::figures::{Row, section};
use super::kind::Kind;
use super::report::{Page, Section};
use super::session::Session;
use super::site::Rounds;
use super::{DATABASE, LIMIT, MARKER, Site, cpu};

const TABLES: usize = 2000;
const LOCAL_TABLES: usize = 1000;
const INSERTS: usize = 200_000;
const MIGRATED_TABLES: usize = 200;
const OBJECTS: usize = 2000;
const APPENDS: usize = 100;
const APPENDED_BYTES: usize = 64 << 10;
const ONE: &str = "plain server";
const TWO: &str = "two plain servers";

const METHOD: &str = "the CPU time of all servers for one statement, in a database of 2,000 tables. Each statement is a \
    transaction, apart from those of the long text. Two plain servers each run all statements. The migration creates, alters, \
    indexes and drops tables.";

/// The servers that have the work of the first one's statements.
struct Subject<'a> {
    site: &'a Site<'a>,
    servers: &'a [Instance],
    /// How many servers each of them stands for.
    copies: f64,
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let site = &site.with_rounds(Rounds::up_to(7));
    let plain = vec![start(site, Kind::Native, "plain")?];
    let mut ours = vec![start(site, Kind::PgHa, "group1")?];
    let dsn = ours[0].dsn(DATABASE);
    ours[0].sql(
        DATABASE,
        &format!("SELECT ha.cluster_create('group1', {})", literal(&dsn)),
    )?;
    // Multi-master is dormant in a group that the command has set up.
    ours[0].sql(DATABASE, "SELECT ha.cluster_dissolve()")?;
    for server in [&plain[0], &ours[0]] {
        let tables = repeat(site.size(TABLES), |n| {
            format!("CREATE TABLE t{n} (id int PRIMARY KEY, v text);")
        });
        let marker = format!("CREATE TABLE {MARKER} (id bigserial PRIMARY KEY);");
        run_script(
            site,
            server,
            &format!("SET synchronous_commit = off; {tables} {marker} VACUUM ANALYZE"),
        )?;
    }
    let subjects = [&plain, &ours].map(|servers| Subject {
        site,
        servers,
        copies: 1.0,
    });
    let [create, alter, drop, inserts] =
        site.alternate(subjects.each_ref(), |subject, _| subject.on_one_group())?;

    let second = start(site, Kind::PgHa, "group2")?;
    join_at(&second, &second.dsn(DATABASE), &dsn)?;
    ours.push(second);
    for server in &ours {
        server.sql(DATABASE, "VACUUM ANALYZE")?;
    }
    let subjects = [(&plain, 2.0), (&ours, 1.0)].map(|(servers, copies)| Subject {
        site,
        servers,
        copies,
    });
    let [migration, objects, appends, appended_wal] =
        site.alternate(subjects.each_ref(), |subject, _| subject.on_two_groups())?;

    let rows = [
        Row::new("`CREATE TABLE` on one group", "µs", ONE, create),
        Row::new("`ALTER TABLE` on one group", "µs", ONE, alter),
        Row::new("`DROP TABLE` on one group", "µs", ONE, drop),
        Row::new("200,000 `INSERT`s in one text", "µs", ONE, inserts),
        Row::new("A migration on two groups", "µs", TWO, migration),
        Row::new("A new large object of 10 kB", "µs", TWO, objects),
        Row::new("Appending 64 kB to one, 100 times", "µs", TWO, appends),
        Row::new("The WAL of an append", "kB", TWO, appended_wal),
    ];
    Ok(section(
        Page::Cluster,
        "statements",
        "Statements and large objects",
        METHOD,
        &rows,
    ))
}

impl Subject<'_> {
    fn on_one_group(&self) -> Result<[f64; 4]> {
        let count = self.site.size(LOCAL_TABLES);
        let create = repeat(count, |n| {
            format!("CREATE TABLE c{n} (id int PRIMARY KEY, v text);")
        });
        let alter = repeat(4 * count, |n| format!("ALTER TABLE c{} ADD w{n} int;", n % count));
        let drop = repeat(count, |n| format!("DROP TABLE c{n};"));
        let rows = self.site.size(INSERTS);
        // psql sends statements that end so in one message.
        let inserts = repeat(rows, |n| format!(r"INSERT INTO t0 VALUES ({n}, 'x') \;"));
        Ok([
            self.microseconds(&create, count)?,
            self.microseconds(&alter, 4 * count)?,
            self.microseconds(&drop, count)?,
            self.microseconds(&format!("{inserts} TRUNCATE t0;"), rows)?,
        ])
    }

    fn on_two_groups(&self) -> Result<[f64; 4]> {
        let tables = self.site.size(MIGRATED_TABLES);
        let migration = repeat(tables, |n| {
            format!(
                "CREATE TABLE m{n} (id bigserial PRIMARY KEY, v text); ALTER TABLE m{n} ADD w int; \
                 CREATE INDEX ON m{n} (w); DROP TABLE m{n};"
            )
        });
        let migration = self.microseconds(&migration, 4 * tables)?;

        let count = self.site.size(OBJECTS);
        let objects = repeat(count, |_| "SELECT lo_from_bytea(0, data) FROM piece;".to_owned());
        let objects = self.microseconds(&(piece(10 << 10) + &objects), count)?;

        let count = self.site.size(APPENDS);
        let appends = repeat(count, |n| {
            format!("SELECT lo_put(:object, {}, data) FROM piece;", n * APPENDED_BYTES)
        });
        let appends = format!(
            "{} SELECT lo_create(0) AS object \\gset\n{appends}",
            piece(APPENDED_BYTES)
        );
        let wal_before = self.wal_bytes()?;
        let appends = self.microseconds(&appends, count)?;
        let wal = (self.wal_bytes()? - wal_before) / 1024.0 / count as f64;

        let contents =
            "SELECT md5(string_agg(md5(lo_get(oid)), '' ORDER BY oid)) FROM pg_largeobject_metadata";
        let expected = self.servers[0].sql(DATABASE, contents)?;
        for server in &self.servers[1..] {
            ensure!(
                server.sql(DATABASE, contents)? == expected,
                "{} has other large objects",
                server.name
            );
        }
        Ok([migration, objects, appends, wal])
    }

    /// The CPU time for each of a script's statements, until all servers have their results.
    fn microseconds(&self, script: &str, statements: usize) -> Result<f64> {
        let used = || {
            self.servers
                .iter()
                .map(|server| cpu::server(server))
                .sum::<Result<f64>>()
        };
        let before = used()?;
        run_script(self.site, &self.servers[0], script)?;
        for other in &self.servers[1..] {
            let mark = format!("INSERT INTO {MARKER} DEFAULT VALUES RETURNING id");
            let id = Session::open(&self.servers[0], DATABASE)?.query(&mark)?;
            let arrived = format!("SELECT EXISTS (SELECT FROM {MARKER} WHERE id = {id})");
            Session::open(other, DATABASE)?.wait_for(
                &arrived,
                std::time::Duration::from_millis(50),
                LIMIT,
            )?;
        }
        Ok((used()? - before) * self.copies * 1e6 / statements as f64)
    }

    fn wal_bytes(&self) -> Result<f64> {
        let mut bytes = 0.0;
        for server in self.servers {
            bytes += server
                .sql(DATABASE, "SELECT pg_current_wal_insert_lsn() - '0/0'")?
                .parse::<f64>()?;
        }
        Ok(bytes * self.copies)
    }
}

fn repeat(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).fold(String::new(), |mut script, number| {
        let _ = writeln!(script, "{}", line(number));
        script
    })
}

/// The statement for a table `piece`, whose one value has so many bytes and cannot be compressed.
fn piece(bytes: usize) -> String {
    format!(
        "CREATE TEMP TABLE piece AS SELECT string_agg(sha256(int4send(n)), '') AS data FROM generate_series(1, {}) n;\n",
        bytes / 32
    )
}

fn run_script(site: &Site<'_>, server: &Instance, script: &str) -> Result<()> {
    let file = site.directory.join("statements.sql");
    std::fs::write(&file, script)?;
    let options = ["-XqAt", "--set=ON_ERROR_STOP=1", "-d", DATABASE, "-f"];
    run_command(server.client("psql").args(options).arg(&file)).map(drop)
}
