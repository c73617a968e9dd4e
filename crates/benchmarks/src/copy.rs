//! The initial copy, as a user sees it: an empty database subscribes, and is ready once every table has its structure
//! and rows and replicates. Native replication leaves the structure to pg_dump, which is counted in.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use devkit::console::Step;
use devkit::process;

use super::arguments::BenchArguments;
use super::figures::section;
use super::kind::Kind;
use super::pair::{self, Pair};
use super::report::{Page, Section};
use super::session::Session;
use super::site::Rounds;
use super::{DATABASE, LIMIT, Site};

const ROWS: usize = 2_000_000;
const SET: &str = "big";
const CONTENTS: &str = "SELECT count(*), sum(id) FROM big";

pub(super) fn run(site: &Site<'_>, arguments: &BenchArguments) -> Result<Section> {
    let site = site.with_rounds(Rounds::up_to(11));
    let rows = pair::compare(
        &site,
        arguments,
        prepare,
        [("One table of 2,000,000 rows", "s")],
        measure,
    )?;
    let method =
        "from an empty database until its table replicates. Native replication gets the schema from pg_dump.";
    Ok(section(
        Page::Replication,
        "copy",
        "The initial copy",
        method,
        &rows,
    ))
}

/// A provider with the rows, and a subscriber without.
fn prepare(site: &Site<'_>, kind: Kind) -> Result<Pair> {
    let step = Step::begin(&format!("preparing rows to copy for {}", kind.name()));
    let pair = Pair::start(site, kind, "big_")?;
    let provider = &pair.provider;
    provider.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
    let fill = format!(
        "CREATE TABLE big (id bigint PRIMARY KEY, part integer NOT NULL, filler text); \
         INSERT INTO big SELECT i, i % 1000, repeat('x', 40) FROM generate_series(1, {}) i",
        site.size(ROWS)
    );
    provider.sql(DATABASE, &fill)?;
    provider.sql(DATABASE, "VACUUM ANALYZE")?;
    provider.sql(DATABASE, "CHECKPOINT")?;
    kind.join(provider, DATABASE)?;
    kind.publish(provider, DATABASE, SET, "ARRAY['big'::regclass]")?;
    step.done("");
    Ok(pair)
}

fn measure(pair: &Pair, round: usize) -> Result<[f64; 1]> {
    let mut step = Step::begin(&format!("{}: copying", pair.kind.name()));
    let (provider, subscriber) = (&pair.provider, &pair.subscriber);
    let database = format!("copy{round}");
    subscriber.sql("postgres", &format!("CREATE DATABASE {database}"))?;
    pair.kind.join(subscriber, &database)?;
    if pair.kind == Kind::Pglogical {
        // A manager that is still starting can miss the new subscription, and then sleeps for minutes.
        let waits = format!(
            "SELECT count(*) = 1 FROM pg_stat_activity \
             WHERE datname = '{database}' AND backend_type LIKE 'pglogical manager%' AND wait_event = 'Extension'"
        );
        subscriber.wait_for(&database, "pglogical's manager", &waits, LIMIT)?;
    }
    for server in [provider, subscriber] {
        server.sql("postgres", "CHECKPOINT")?;
    }
    step.progress("");
    let mut session = Session::open(subscriber, &database)?;
    let started = Instant::now();
    if pair.kind == Kind::Native {
        copy_structure(pair, &database)?;
    }
    pair.kind
        .subscribe_with_rows(subscriber, &database, &provider.dsn(DATABASE), SET)?;
    session
        .wait_for(pair.kind.is_copied(), Duration::from_millis(20), LIMIT)
        .with_context(|| {
            format!(
                "the copy on {} did not end:\n{}",
                subscriber.name,
                subscriber.log_tail(20)
            )
        })?;
    let seconds = started.elapsed().as_secs_f64();
    step.erase();
    ensure!(
        subscriber.sql(&database, CONTENTS)? == provider.sql(DATABASE, CONTENTS)?,
        "{}: the subscriber lacks rows",
        pair.kind.name()
    );
    drop(session);
    pair.kind.leave(subscriber, &database, provider)?;
    // Not the database: pglogical's manager would not let it go.
    subscriber.sql(&database, "DROP SCHEMA public CASCADE")?;
    Ok([seconds])
}

fn copy_structure(pair: &Pair, database: &str) -> Result<()> {
    let script = pair.subscriber.paths.data.join("structure.sql");
    process::trimmed_output(
        pair.provider
            .client("pg_dump")
            .args(["--schema-only", "--no-publications", "--file"])
            .arg(&script)
            .arg(DATABASE),
    )?;
    process::trimmed_output(
        pair.subscriber
            .client("psql")
            .args(["-X", "-q", "-d", database, "-f"])
            .arg(&script),
    )?;
    Ok(())
}
