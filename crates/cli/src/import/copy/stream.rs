//! The stream: a database's subscription, and the waits for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use pg_ha_model::Conninfo;
use pg_ha_model::sql::quote_literal;
use serde::Deserialize;

use super::keys::LOCK as KEY_LOCK;
use super::server_log;
use super::staleness::Staleness;
use crate::cluster::connection::Connection;
use crate::import::group::{self, ROLE};
use crate::import::source::publication::Publication;
use crate::import::source::tables;
use crate::import::sql;
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, Progress};
use crate::terminal::poll::Poll;
use crate::terminal::stall::Stall;

const NAME: &str = "pg_ha_import";
const OWN: &str = "pg_subscription s WHERE subname = 'pg_ha_import' \
                   AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// How often a worker may fail at the same point. It is started again every five seconds.
const FAILURES: i64 = 3;
/// How long the subscription may be without its worker.
const START_LIMIT: Duration = Duration::from_secs(60);
/// How long the worker of a table may take to end, once its slot is gone.
const EXIT_LIMIT: Duration = Duration::from_secs(3);

/// ANALYZE keeps no longer value in `pg_statistic`, which `pg_read_all_data` can read.
const SAMPLED_WIDTH: usize = 1024;

/// The subscription's connection string, padded with spaces so that no statistics have it. That of an import which an
/// earlier release has begun has the password.
fn conninfo(source: &Conninfo) -> String {
    format!("{:<width$}", source.to_conninfo(), width = SAMPLED_WIDTH + 1)
}

pub(crate) fn exists(here: &Connection) -> Result<bool> {
    here.exists(&format!("SELECT FROM {OWN}"), &[])
}

fn creation(here: &Connection, source: &Conninfo, publication: &str, options: &str) -> String {
    // As the tables' owners, later versions would refuse a table with FORCE ROW LEVEL SECURITY.
    let newer = if here.major() >= 16 {
        ", run_as_owner, password_required = false"
    } else {
        ""
    };
    format!(
        "CREATE SUBSCRIPTION {NAME} CONNECTION {} PUBLICATION {publication} \
           WITH (create_slot = false, synchronous_commit = on, {options}{newer})",
        quote_literal(&conninfo(source))
    )
}

/// Why the primary could not subscribe to the source, if so.
pub(crate) fn objection(here: &Connection, source: &Conninfo) -> Result<Option<Error>> {
    here.execute("BEGIN", &[])?;
    let failure = here
        .execute(&creation(here, source, NAME, "enabled = false"), &[])
        .err();
    here.execute("ROLLBACK", &[]).map(|()| failure)
}

/// Removes the rows that a failed cut-over has copied. A table may yet join the subscription, whose copy only adds rows.
pub(crate) fn empty_unsubscribed(here: &Connection) -> Result<()> {
    let query = "SELECT c.oid::regclass AS name, relowner::regrole AS owner FROM pg_class c \
                  WHERE relkind = 'r' AND c.oid >= 16384 AND relpersistence <> 't' AND pg_relation_size(c.oid) > 0 \
                    AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = c.oid) \
                    AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))";
    sql::transaction(here, || {
        // TRUNCATE would refuse a table that a foreign key refers to.
        here.execute("SET LOCAL session_replication_role = replica", &[])?;
        here.query(query, &[])?.iter().try_for_each(|table| {
            group::as_restore(
                here,
                &format!("DELETE FROM ONLY {}", table.text("name")),
                table.get("owner"),
            )
        })
    })
}

/// The subscription's tables, with their names as in a dump.
pub(crate) fn tables(here: &Connection) -> Result<BTreeSet<String>> {
    let query = format!(
        "{} WHERE c.oid IN (SELECT srrelid FROM pg_subscription_rel)",
        tables::NAMES
    );
    Ok(here.column(&query, &[])?.into_iter().collect())
}

pub(crate) fn refresh(here: &Connection) -> Result<()> {
    here.execute(&format!("ALTER SUBSCRIPTION {NAME} REFRESH PUBLICATION"), &[])
}

/// Subscribes to all that is published.
pub(crate) fn subscribe(here: &Connection, publication: &Publication, source: &Conninfo) -> Result<()> {
    if exists(here)? {
        return refresh(here);
    }
    publication.create_slot()?;
    sql::transaction(here, || {
        create(here, publication, source, true).and_then(|()| hand_over(here))
    })
}

/// Creates the subscription for the tables that are published now, and needs no slot yet. Unless it `copies`, it takes
/// their rows to be those of the slot's snapshot. In a transaction, which must end with [`hand_over`].
pub(crate) fn create(
    here: &Connection,
    publication: &Publication,
    source: &Conninfo,
    copies: bool,
) -> Result<()> {
    let options = format!("slot_name = '{}', copy_data = {copies}", publication.slot);
    here.execute(&creation(here, source, &publication.name, &options), &[])
}

/// PostgreSQL 15 gives a subscription only to a superuser. No other transaction sees the role as one.
pub(crate) fn hand_over(here: &Connection) -> Result<()> {
    let statements = [
        format!("ALTER ROLE {ROLE} SUPERUSER"),
        format!("ALTER SUBSCRIPTION {NAME} OWNER TO {ROLE}"),
        format!("ALTER ROLE {ROLE} NOSUPERUSER"),
    ];
    sql::execute_all(here, statements)
}

/// Gives the subscription another login, such as a new password.
pub(crate) fn set_login(here: &Connection, source: &Conninfo) -> Result<()> {
    let dsn = conninfo(source);
    if here.exists(&format!("SELECT FROM {OWN} AND subconninfo <> $1"), &[&dsn])? {
        here.execute(
            &format!("ALTER SUBSCRIPTION {NAME} CONNECTION {}", quote_literal(&dsn)),
            &[],
        )
    } else {
        Ok(())
    }
}

/// Drops the subscription, and leaves its slot. In a transaction.
pub(crate) fn unsubscribe(here: &Connection) -> Result<()> {
    if !exists(here)? {
        return Ok(());
    }
    let changes = ["DISABLE", "SET (slot_name = NONE)"];
    sql::execute_all(
        here,
        changes.map(|change| format!("ALTER SUBSCRIPTION {NAME} {change}")),
    )?;
    here.execute(&format!("DROP SUBSCRIPTION {NAME}"), &[])
}

#[derive(Debug, Default, Clone, Deserialize)]
pub(crate) struct State {
    pub(crate) oid: u32,
    pub(crate) tables: i64,
    /// The tables that are copied, and follow the stream.
    pub(crate) ready: i64,
    /// The bytes that each worker has copied of its table, by its process id.
    copies: BTreeMap<String, i64>,
    copy_errors: i64,
    apply_errors: i64,
    pub(crate) has_worker: bool,
    /// When the workers of single tables have last received a change or a keepalive, and when the main one has.
    table_receipt: Option<String>,
    main_receipt: Option<String>,
    /// Whether a key is being built, for which the workers wait.
    is_building: bool,
    /// The source's position up to which all is durable here.
    #[serde(skip)]
    confirmed: i64,
    /// The bytes of WAL that the source has beyond it.
    #[serde(skip)]
    pub(crate) lag: i64,
    /// The bytes of WAL that the source keeps for the slot.
    #[serde(skip)]
    pub(crate) retained: i64,
}

impl State {
    /// Whether the copy of a table has failed, and none is at work.
    pub(crate) fn is_copy_failing(&self) -> bool {
        self.ready < self.tables && self.copy_errors >= FAILURES && self.copies.is_empty()
    }

    /// A text that changes while the work that is left advances. The stream of the other tables is no progress of a copy.
    fn position(&self) -> String {
        if self.ready < self.tables {
            let bytes: i64 = self.copies.values().sum();
            format!("{} {bytes} {:?}", self.ready, self.table_receipt)
        } else {
            format!("{} {:?}", self.confirmed, self.main_receipt)
        }
    }
}

pub(crate) fn state(here: &Connection, publication: &Publication) -> Result<State> {
    let query = format!(
        "SELECT s.oid::bigint, (SELECT count(*) FROM pg_subscription_rel WHERE srsubid = s.oid) AS tables, \
                (SELECT max(last_msg_receipt_time) FROM pg_stat_subscription \
                  WHERE subid = s.oid AND relid IS NOT NULL AND received_lsn IS NOT NULL) AS table_receipt, \
                (SELECT max(last_msg_receipt_time) FROM pg_stat_subscription \
                  WHERE subid = s.oid AND relid IS NULL AND received_lsn IS NOT NULL) AS main_receipt, \
                EXISTS (SELECT FROM pg_locks l WHERE (locktype, l.database, mode, granted) = ('relation', subdbid, 'ShareLock', true) \
                           AND pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND classid = {KEY_LOCK})) AS is_building, \
                (SELECT count(*) FROM pg_subscription_rel WHERE srsubid = s.oid AND srsubstate = 'r') AS ready, \
                (SELECT coalesce(json_object_agg(pid, bytes_processed), '{{}}') FROM pg_stat_progress_copy JOIN pg_stat_subscription USING (pid) \
                  WHERE subid = s.oid) AS copies, \
                (SELECT sync_errors FROM pg_stat_subscription_stats t, to_jsonb(t) j, \
                        CAST(coalesce(j ->> 'sync_error_count', j ->> 'sync_table_error_count') AS bigint) sync_errors \
                  WHERE subid = s.oid) AS copy_errors, \
                (SELECT apply_error_count FROM pg_stat_subscription_stats WHERE subid = s.oid) AS apply_errors, \
                EXISTS (SELECT FROM pg_stat_subscription WHERE subid = s.oid AND received_lsn IS NOT NULL) AS has_worker \
           FROM {OWN}"
    );
    let slot = "SELECT confirmed_flush_lsn - '0/0' AS confirmed, pg_current_wal_lsn() - confirmed_flush_lsn AS lag, \
                       pg_current_wal_lsn() - restart_lsn AS retained \
                  FROM pg_replication_slots WHERE slot_name = $1";
    let (state, slot) = (
        sql::rows::<State>(here, &query, &[])?.pop(),
        publication.there.query(slot, &[&publication.slot])?,
    );
    let (Some(state), Some(slot)) = (state, slot.iter().next()) else {
        return Err(Error::new("the subscription or its slot is gone")
            .hint("\"pg_ha import\" copies the database again."));
    };
    let [confirmed, lag, retained] =
        ["confirmed", "lag", "retained"].map(|column| slot.text(column).parse().unwrap_or_default());
    Ok(State {
        confirmed,
        lag,
        retained,
        ..state
    })
}

/// The errors that a subscription had when it last advanced.
struct Baseline(State);

impl Baseline {
    /// Whether it has failed too often since. The stream and the copies of tables advance independently.
    fn is_failing(&mut self, now: &State) -> bool {
        let then = &mut self.0;
        if now.ready != then.ready {
            (then.ready, then.copy_errors) = (now.ready, now.copy_errors);
        }
        if now.confirmed != then.confirmed {
            (then.confirmed, then.apply_errors) = (now.confirmed, now.apply_errors);
        }
        now.copy_errors - then.copy_errors >= FAILURES || now.apply_errors - then.apply_errors >= FAILURES
    }
}

/// The bytes of rows and of WAL that arrive in a second, over the last few seconds.
struct Rate {
    samples: VecDeque<(Instant, i64)>,
    total: i64,
}

impl Rate {
    const SPAN: Duration = Duration::from_secs(10);

    fn new() -> Rate {
        Rate {
            samples: VecDeque::from([(Instant::now(), 0)]),
            total: 0,
        }
    }

    fn update(&mut self, before: &State, now: &State) -> i64 {
        let rows = now
            .copies
            .iter()
            .map(|(worker, bytes)| bytes - before.copies.get(worker).unwrap_or(&0));
        self.total += rows.sum::<i64>() + now.confirmed - before.confirmed;
        let (since, then) = self.samples.front().copied().unwrap_or((Instant::now(), 0));
        self.samples.retain(|(at, _)| at.elapsed() < Self::SPAN);
        self.samples.push_back((Instant::now(), self.total));
        ((self.total - then).max(0) as f64 / since.elapsed().as_secs_f64().max(0.01)) as i64
    }
}

/// The source's position after every commit so far.
pub(crate) fn mark(publication: &Publication) -> Result<i64> {
    // This transaction's commit comes after the position, and makes the source flush up to there.
    let query = "SELECT pg_current_wal_insert_lsn() - '0/0', pg_current_xact_id()";
    let position = publication
        .there
        .value(query, &[])?
        .and_then(|text| text.parse().ok());
    position.ok_or_else(|| Error::new("could not read the source's WAL position"))
}

/// Whether all changes of the copied tables up to a [`mark`] are durable here.
pub(crate) fn has_reached(publication: &Publication, mark: i64) -> Result<bool> {
    let query = "SELECT FROM pg_replication_slots WHERE slot_name = $1 AND confirmed_flush_lsn - '0/0' >= $2";
    publication
        .there
        .exists(query, &[&publication.slot, &mark.to_string()])
}

/// Waits until all tables are copied, and all changes up to a [`mark`] are durable here. It gives up when nothing advances:
/// with a `limit`, after that time.
pub(crate) fn await_mark(
    here: &Connection,
    publication: &Publication,
    mark: i64,
    limit: Option<Duration>,
) -> Result<()> {
    let mut now = state(here, publication)?;
    let (mut baseline, mut stall) = (Baseline(now.clone()), Stall::default());
    let mut progress = Progress::new(&output::printable(&here.database()));
    let mut poll = Poll::of_long_work();
    let mut advanced = Instant::now();
    let mut seen = Instant::now();
    let mut rate = Rate::new();
    while now.ready < now.tables || now.confirmed < mark {
        poll.pause();
        let before = std::mem::replace(&mut now, state(here, publication)?);
        if now.ready < now.tables && now.ready == before.ready {
            require_none_stranded(here, publication)?;
        }
        if now.has_worker {
            seen = Instant::now();
        }
        if now.confirmed != before.confirmed {
            advanced = Instant::now();
        }
        let point = if now.ready < now.tables {
            format!(
                "{} of {} tables, and {} of the next",
                now.ready,
                now.tables,
                output::bytes(now.copies.values().sum())
            )
        } else {
            format!("{} of WAL to go", output::bytes((mark - now.confirmed).max(0)))
        };
        let is_late = limit.is_some_and(|limit| advanced.elapsed() > limit)
            || stall.is_too_long(&now.position(), !now.is_building);
        if baseline.is_failing(&now) || seen.elapsed() > START_LIMIT || is_late {
            let cannot_apply = now.apply_errors - baseline.0.apply_errors >= FAILURES;
            let sqlstate = if cannot_apply { sql::APPLY_FAILS } else { "" };
            return Err(sql::error(sqlstate, format!("the subscription does not advance, at {point}"))
                .detail(server_log::last_error(here, now.oid).unwrap_or_default())
                .hint(format!(
                    "The subscription keeps trying. It fails as the primary's log says, or waits for a lock or for a \
                     transaction of the source. {}",
                    cure(publication)
                )));
        }
        let percent = (now.ready < now.tables).then(|| 100.0 * now.ready as f64 / now.tables as f64);
        progress.update(
            percent,
            &format!("{point}, {}/s", output::bytes(rate.update(&before, &now))),
        );
    }
    Ok(())
}

/// What to do about a subscription that fails for a reason that the command does not know.
pub(crate) fn cure(publication: &Publication) -> String {
    format!(
        "If it keeps failing, put the cause right, or have the failing table copied again: run \"ALTER PUBLICATION {} DROP TABLE ONLY name\" in \
         this database of the source. Then run \"pg_ha import\".",
        publication.name
    )
}

/// The tables that are copied but can never catch up, since the slot of their copy is gone. A worker drops that slot before
/// it commits the table's next state, so a change of primary can come in between.
pub(crate) fn stranded_tables(here: &Connection, publication: &Publication) -> Result<Vec<String>> {
    let copied = "SELECT format('pg_%s_sync_%s', srsubid, srrelid) AS slot, srrelid FROM pg_subscription_rel WHERE srsubstate = 'f'";
    let slots = here.column(copied, &[])?;
    if slots.is_empty() {
        return Ok(slots);
    }
    let lost = publication.lost_copy_slots(&slots)?;
    if lost.is_empty() {
        return Ok(lost);
    }
    let lost = sql::json(&lost);
    let affected =
        format!("SELECT srrelid FROM ({copied}) copied WHERE slot IN (SELECT json_array_elements_text($1))");
    // One of these may be about to commit.
    let workers = here.column(
        &format!("SELECT pid FROM pg_stat_subscription WHERE relid IN ({affected})"),
        &[&lost],
    )?;
    let workers = sql::json(&workers);
    let running =
        "SELECT relid FROM pg_stat_subscription WHERE pid::text IN (SELECT json_array_elements_text($1))";
    let mut poll = Poll::within(EXIT_LIMIT);
    while here.exists(running, &[&workers])? {
        if !poll.goes_on() {
            return Ok(Vec::new());
        }
    }
    here.column(
        &format!("{} WHERE c.oid IN ({affected})", tables::NAMES),
        &[&lost],
    )
}

fn require_none_stranded(here: &Connection, publication: &Publication) -> Result<()> {
    let stranded = stranded_tables(here, publication)?;
    if stranded.is_empty() {
        return Ok(());
    }
    let staleness = Staleness::StoppedTables(stranded);
    Err(Error::new(output::printable(&staleness.to_string())).hint(staleness.cure()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_hides_no_copy_that_stands_still() {
        let position = |ready, confirmed| {
            let state = State {
                tables: 16,
                ready,
                confirmed,
                main_receipt: Some(format!("at {confirmed}")),
                ..State::default()
            };
            state.position()
        };
        assert_eq!(position(15, 1), position(15, 2));
        assert_ne!(position(14, 1), position(15, 1));
        assert_ne!(position(16, 1), position(16, 2));
    }

    #[test]
    fn only_errors_without_progress_count() {
        let state = |ready, copy_errors, confirmed, apply_errors| State {
            ready,
            copy_errors,
            confirmed,
            apply_errors,
            ..State::default()
        };
        let mut baseline = Baseline(state(0, 7, 0, 7));
        assert!(!baseline.is_failing(&state(0, 9, 0, 9)));
        assert!(!baseline.is_failing(&state(1, 12, 1, 12)));
        // The stream of the other tables hides no failing copy, nor the other way round.
        assert!(baseline.is_failing(&state(1, 15, 2, 12)));
        assert!(baseline.is_failing(&state(2, 15, 2, 15)));
    }
}
