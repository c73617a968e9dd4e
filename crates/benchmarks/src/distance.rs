//! The distance benchmark (`--parts distance`): joins and DDL between two regions.

use anyhow::Result;

use super::cluster::seconds;
use super::figures::{Row, Samples, section};
use super::region::{DISTANCE, Region};
use super::report::{Page, Section, median};
use super::session::Session;
use super::size::small_tables;
use super::{DATABASE, Site};

const TABLES: usize = 100;
const STATEMENTS: usize = 10;

/// Two regions with so many tables of an ordinary role, and the seconds that the join took.
fn joined(site: &Site<'_>, tables: usize) -> Result<([Region; 2], f64)> {
    let region = |number| Region::start(site, &format!("far{tables}_{number}"), DISTANCE);
    let (first, second) = (region(1)?, region(2)?);
    first.sql(&small_tables(tables))?;
    first.sql("CREATE ROLE app; GRANT ALL ON SCHEMA public TO app")?;
    first.sql(
        &(1..=tables)
            .map(|n| format!("ALTER TABLE t{n} OWNER TO app; "))
            .collect::<String>(),
    )?;
    first.create_cluster()?;
    let time = seconds(|| second.join(&first))?;
    Ok(([first, second], time))
}

/// The median milliseconds of a statement, in which `#` stands for a counter.
fn milliseconds(statement: &str, mut run: impl FnMut(&str) -> Result<String>) -> Result<f64> {
    let time = |n: usize| seconds(|| run(&statement.replace('#', &n.to_string())).map(drop));
    Ok(median(
        (1..=STATEMENTS)
            .map(time)
            .collect::<Result<Vec<_>>>()?
            .into_iter(),
    ) * 1e3)
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let tables = site.size(TABLES);
    let (_, single) = joined(site, 1)?;
    let ([first, _second], join) = joined(site, tables)?;
    let mut distant = Session::open(&first.server, &first.far())?;
    let round_trip = milliseconds("SELECT 1", |sql| distant.query(sql))?;
    let mut owner = Session::open(&first.server, DATABASE)?;
    let mut run = |sql: &str| owner.query(&format!("SET ROLE app; {sql}; SELECT 1"));
    let in_round_trips = |work, ours| Row::new(work, "ms", "round trip", Samples::once([round_trip, ours]));
    let migration: String = (1..=tables)
        .map(|n| format!("ALTER TABLE t{n} ADD c int; "))
        .collect();
    let rows = [
        in_round_trips(
            "`ADD COLUMN`",
            milliseconds("ALTER TABLE t# ADD a int", &mut run)?,
        ),
        in_round_trips(
            "`CREATE INDEX`",
            milliseconds("CREATE INDEX ON t# (a)", &mut run)?,
        ),
        in_round_trips(
            "`ADD COLUMN` in a new session",
            milliseconds("ALTER TABLE t# ADD b int", |sql| first.sql(sql))?,
        ),
        Row::new(
            format!("`ADD COLUMN` on {tables} tables in one transaction"),
            "s",
            "",
            Samples::alone(seconds(|| run(&format!("BEGIN; {migration}COMMIT")).map(drop))?),
        ),
        Row::new(
            format!("Join of {tables} small tables"),
            "s",
            "join of one table",
            Samples::once([single, join]),
        ),
    ];
    let method = "two groups behind proxies with a round trip of 80 ms, without TLS or passwords. A node's connections to \
                  itself pass its proxy too. Single statements are medians of ten, and the rest one run.";
    Ok(section(
        Page::Scale,
        "distance",
        "Regions 80 ms apart",
        method,
        &rows,
    ))
}
