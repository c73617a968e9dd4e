//! Rows of which the stream left something out: a value stored out of line that an update did not change is not in the
//! provider's WAL. It does no harm while the row that the writer had stands here. Where that is not certain, or the row
//! has to be inserted (it entered a row filter, or is missing here), the value is taken from the old row where that came
//! along, and otherwise the provider is asked for the row, by its key.
//!
//! What the provider answers is newer than the place of the stream: so all of the row is taken, with its true version. A
//! row that is not there any more was deleted, or got another key: `Change::gone` tells what follows.
//!
//! Newer it is only once sessions of the provider see the change's own transaction. Until then that transaction holds the
//! row, and what is seen is the row as it found it: with the very values that it left alone, which are taken from there.
//! Its commit may be waiting for this subscription, so that it must not be waited for.

use std::time::{Duration, Instant};

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::conflict::{Outcome, RowVersion};
use pg_ha_replication::protocol::codec::{
    CodecError, Column, Decoder, EncodeError, Encoder, Message, OldKind, Tuple,
};
use pg_ha_replication::snapshot;

use super::conflict::row_versions;
use super::exec::table::{Look, RowChange};
use super::exec::target::Target;
use super::exec::{ApplyError, Judge, Opened};
use super::resolve::{Answer, Judging};
use crate::guc;
use crate::logical::catalog::messages;
use crate::logical::clock;
use crate::node::peer::connection::{Peer, PeerError, Purpose, literal};
use crate::pg::libpq::Patience;
use crate::pg::{bgworker, datum, latch, now, origin, spi};
use crate::shmem::{tombstone_hints, watermarks};

/// Why a row could not be completed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CompleteError {
    #[error(transparent)]
    Row(#[from] ApplyError),
    #[error(transparent)]
    Encode(#[from] EncodeError),
    #[error(transparent)]
    Decode(#[from] CodecError),
    #[error("could not parse row of table \"{0}\" fetched from the provider")]
    Answer(String),
    #[error("could not fetch column \"{column}\" of table \"{table}\" from the provider: {error}")]
    Peer {
        table: String,
        column: String,
        error: Box<PeerError>,
    },
    #[error("could not fetch row of table \"{table}\" from the provider")]
    Unfinished {
        table: String,
        xid: u32,
        waited: Duration,
    },
}

/// Between two questions for a row that is not finished.
const UNFINISHED_PAUSE: Duration = Duration::from_millis(20);

/// The columns of a row as text.
type Values = Vec<Option<Vec<u8>>>;

/// What the provider has of a row.
enum Fetched {
    /// The row as it is now, and its true version.
    Now(Values, RowVersion),
    /// The row as the change's transaction found it.
    Before(Values),
    /// None any more.
    Gone,
    /// It does not show the change's transaction yet, nor anything else that helps.
    Unseen,
}

/// Asks the provider of one subscription.
pub(crate) struct Completer {
    dsn: String,
    provider: NodeId,
    /// The open transaction's number on the provider.
    xid: u32,
    /// The newest version that answers brought in the open transaction, where that is newer than the transaction.
    learned: Option<PgTimestamp>,
    connection: Option<Peer>,
}

impl Completer {
    pub(crate) fn new(dsn: &str, provider: NodeId) -> Completer {
        Completer {
            dsn: dsn.to_owned(),
            provider,
            xid: 0,
            learned: None,
            connection: None,
        }
    }

    /// A transaction begins that has this number on the provider.
    pub(crate) fn begin(&mut self, xid: u32) {
        self.xid = xid;
    }

    /// Lets go of the connection, at the end of a transaction.
    pub(crate) fn rest(&mut self) {
        self.connection = None;
    }

    /// The open transaction has rows that are as new as this, ahead of the streams.
    pub(crate) fn learn(&mut self, time: PgTimestamp) {
        self.learned = self.learned.max(Some(time));
    }

    /// Before the commit: tells those to whom this node's changes go that they may rest on what was asked for.
    pub(crate) fn tell_learned(&mut self) -> Result<(), spi::Error> {
        if let Some(learned) = self.learned.take() {
            // What sees it has to be newer.
            watermarks::learn(learned);
            // Whoever changes the row here has met it.
            clock::raise(learned.0);
            origin::as_local(|| messages::tell_ahead(learned.0));
        }
        Ok(())
    }

    /// The transaction did not happen.
    pub(crate) fn forget(&mut self) {
        self.learned = None;
    }

    /// Applies a change, completed where that is needed.
    pub(crate) fn apply(
        &mut self,
        target: &Target,
        table: &mut Opened,
        relation: u32,
        change: &RowChange<'_, '_>,
        judging: &mut Judging<'_>,
    ) -> Result<Outcome, CompleteError> {
        let outcome = table.apply(target, change, judging)?;
        if outcome != Outcome::NeedRow {
            return Ok(outcome);
        }
        let (new, old) = match change {
            RowChange::Insert(new, _) => (*new, None),
            RowChange::Update(old, new) => (*new, *old),
            RowChange::Delete(..) => return Ok(outcome),
        };
        let mut row: Vec<Column<'_>> = new.columns().collect();
        if let Some((kind, old)) = old {
            take_from(&mut row, kind, old, &target.key_columns);
        }
        // What is merged is merged by the change's own values, and one that was left alone adds nothing.
        let lacking = (0..row.len())
            .find(|place| matches!(row[*place], Column::Unchanged) && !target.is_merged(*place));
        let fetched;
        if let Some(lacking) = lacking {
            let before = before(target, change, &row, judging);
            let (values, version) = match self.fetch(target, &row, before.as_deref(), lacking, judging)? {
                Fetched::Now(values, version) => (values, Some(version)),
                Fetched::Before(values) => (values, None),
                Fetched::Unseen => {
                    // Which may be all that had to be known.
                    judging.unseen = true;
                    return self.apply(target, table, relation, change, judging);
                }
                Fetched::Gone => {
                    tombstone_hints::leave_out(target.oid.to_u32(), latest_anywhere());
                    judging.answered(Answer::Gone);
                    return Ok(table.apply(target, change, judging)?);
                }
            };
            let own = RowVersion::Known(judging.own());
            if let Some(version) = version.filter(|version| *version != own) {
                self.learn(version.timestamp());
            }
            judging.answered(Answer::Row(version.unwrap_or(own)));
            fetched = values;
            for (place, (value, answered)) in row.iter_mut().zip(&fetched).enumerate() {
                if !target.is_merged(place) && (version.is_some() || matches!(value, Column::Unchanged)) {
                    *value = match answered {
                        Some(text) => Column::Text(text),
                        None => Column::Null,
                    };
                }
            }
        }
        let frame = frame(relation, row)?;
        let mut decoder = Decoder::new(&frame);
        let Some(Message::Insert(insert)) = decoder.next()? else {
            return Ok(outcome);
        };
        let whole = match change {
            RowChange::Update(old, _) => RowChange::Update(*old, &insert.new),
            _ => RowChange::Insert(&insert.new, Look::First),
        };
        Ok(table.apply(target, &whole, judging)?)
    }

    /// What the provider has of a row. `before`: the row with the key by which the change's transaction found it, where
    /// that tells what it left alone.
    fn fetch(
        &mut self,
        target: &Target,
        row: &[Column<'_>],
        before: Option<&[Column<'_>]>,
        lacking: usize,
        judging: &Judging<'_>,
    ) -> Result<Fetched, CompleteError> {
        let own = judging.own();
        let Some(query) = query(target, row)? else {
            return Ok(Fetched::Gone);
        };
        let before = match before {
            Some(before) => self::query(target, before)?,
            None => None,
        };
        let unreadable = || CompleteError::Answer(target.name.clone());
        let started = Instant::now();
        let mut found = loop {
            let (found, seen) = self.look(target, &query, lacking)?;
            if seen {
                break found;
            }
            if let Some(before) = &before {
                let (mut found, seen) = match *before == query {
                    true => (found, seen),
                    false => self.look(target, before, lacking)?,
                };
                // Whether there is a row, and what its version was.
                let stands = found.pop().flatten().is_some();
                found.truncate(target.columns.len());
                if stands && !seen {
                    return Ok(Fetched::Before(as_here(found)));
                }
            }
            if !judging.unseen {
                return Ok(Fetched::Unseen);
            }
            let waited = started.elapsed();
            if waited >= guc::connect_timeout() {
                return Err(CompleteError::Unfinished {
                    table: target.name.clone(),
                    xid: self.xid,
                    waited,
                });
            }
            latch::wait(UNFINISHED_PAUSE);
            bgworker::heed_signals(0);
        };
        // Whether there is a row.
        if found.pop().flatten().is_none() {
            return Ok(Fetched::Gone);
        }
        let (Some(origin), Some(time)) = (found.pop(), found.pop()) else {
            return Err(unreadable());
        };
        let version = match time {
            // It is at least as new as the change, which can be seen there, and too old for anybody to know more.
            None => own,
            Some(time) => Version {
                timestamp: PgTimestamp(time.parse().map_err(|_| unreadable())?),
                origin: match origin {
                    None => self.provider,
                    Some(node) => {
                        let node: u32 = node.parse().map_err(|_| unreadable())?;
                        NodeId::new(node).map_err(|_| unreadable())?
                    }
                },
            },
        };
        Ok(Fetched::Now(as_here(found), RowVersion::Known(version.max(own))))
    }

    /// Asks, and tells whether the answer has seen the open transaction.
    fn look(
        &mut self,
        target: &Target,
        query: &str,
        lacking: usize,
    ) -> Result<(Vec<Option<String>>, bool), CompleteError> {
        let unreadable = || CompleteError::Answer(target.name.clone());
        let rows = self.ask(query).map_err(|error| CompleteError::Peer {
            table: target.name.clone(),
            column: target
                .columns
                .get(lacking)
                .map_or_else(String::new, |column| column.name.clone()),
            error: Box::new(error),
        })?;
        let mut found = rows.into_iter().next().ok_or_else(unreadable)?;
        let shown = found.pop().flatten().ok_or_else(unreadable)?;
        let seen = snapshot::sees(&shown, self.xid).ok_or_else(unreadable)?;
        Ok((found, seen))
    }

    fn ask(&mut self, query: &str) -> Result<Vec<Vec<Option<String>>>, PeerError> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Peer::connect(&self.dsn, Purpose::Sql, Patience::Interruptible)?,
        };
        let rows = connection.simple(query)?;
        self.connection = Some(connection);
        Ok(rows)
    }
}

/// What a clock of another node shows at most.
fn latest_anywhere() -> PgTimestamp {
    let skew = i64::try_from(guc::max_clock_skew().as_micros()).unwrap_or(0);
    PgTimestamp(now().max(clock::floor()).saturating_add(skew))
}

/// Values of an answer in the server's encoding.
fn as_here(values: Vec<Option<String>>) -> Values {
    values
        .into_iter()
        .map(|value| value.map(|text| datum::to_server(&text)))
        .collect()
}

/// The row with the key that it had before the change, if the row that the provider had there before the transaction is
/// the one that the change left values of alone. What an insert brings (it entered a row filter) may have been changed by
/// the transaction before, unseen by this subscription.
fn before<'a>(
    target: &Target,
    change: &RowChange<'_, 'a>,
    row: &[Column<'a>],
    judging: &Judging<'_>,
) -> Option<Vec<Column<'a>>> {
    let RowChange::Update(old, new) = change else {
        return None;
    };
    let mut before = row.to_vec();
    if let Some((kind, old)) = target.leaves_key(*old, new) {
        if !judging.moves_an_older_row() {
            return None;
        }
        for (place, value) in places(kind, old, &target.key_columns) {
            if target.key_columns.contains(&place)
                && let Some(column) = before.get_mut(place)
            {
                *column = value;
            }
        }
    }
    Some(before)
}

/// The values of an old row, and where they belong.
fn places<'a>(
    kind: OldKind,
    old: &Tuple<'a>,
    key_columns: &[usize],
) -> impl Iterator<Item = (usize, Column<'a>)> {
    old.columns()
        .enumerate()
        .filter_map(move |(position, value)| match kind {
            OldKind::Full => Some((position, value)),
            OldKind::Key => Some((*key_columns.get(position)?, value)),
        })
}

/// Takes what the new row lacks from the old one.
fn take_from<'a>(row: &mut [Column<'a>], kind: OldKind, old: &Tuple<'a>, key_columns: &[usize]) {
    for (place, value) in places(kind, old, key_columns) {
        if let Some(column) = row.get_mut(place)
            && matches!(column, Column::Unchanged)
        {
            *column = value;
        }
    }
}

/// A row as a frame with one insert.
fn frame(relation: u32, row: Vec<Column<'_>>) -> Result<Vec<u8>, EncodeError> {
    let mut encoder = Encoder::new();
    encoder.start_insert(relation, row.len() as u16);
    for column in row {
        match column {
            Column::Null => encoder.null(),
            Column::Unchanged => encoder.unchanged(),
            Column::Plain(bytes) => encoder.plain(bytes),
            Column::Binary(bytes) => encoder.binary(bytes),
            Column::Text(bytes) => encoder.text(bytes),
        }
    }
    encoder.finish_message()?;
    Ok(encoder.as_bytes().to_vec())
}

/// Asks for the row with this key: its columns, when it was committed (microseconds since 2000; NULL where the provider
/// does not know any more), the number of the node that did (NULL: the provider), a mark that there is one, and the
/// snapshot that this is seen by, which comes without a row too. None: it has no key to be found by.
///
/// `ha.asked_row` reads the table, as its owner: the role of the link needs no rights on it.
fn query(target: &Target, row: &[Column<'_>]) -> Result<Option<String>, CompleteError> {
    let mut keys = Vec::new();
    let mut wanted = Vec::new();
    for place in &target.key_columns {
        let (Some(column), Some(value)) = (target.columns.get(*place), row.get(*place)) else {
            return Ok(None);
        };
        let Some(text) = target.text_of(*place, value)? else {
            return Ok(None);
        };
        keys.push(literal(&column.name));
        wanted.push(literal(&text));
    }
    if keys.is_empty() {
        return Ok(None);
    }
    let (keys, wanted) = (keys.join(", "), wanted.join(", "));
    let names: Vec<String> = target
        .columns
        .iter()
        .map(|column| literal(&column.name))
        .collect();
    // As the server would send it, or from the row that waits for a unique value.
    let (mut shown, mut columns) = (Vec::new(), Vec::new());
    for (place, (column, text)) in target.columns.iter().zip(&names).enumerate() {
        let name = pgrx::spi::quote_identifier(&column.name);
        columns.push(format!(
            "pg_catalog.convert_from(ha_values[{}], pg_catalog.getdatabaseencoding()) AS {name}",
            place + 1
        ));
        shown.push(format!(
            "CASE WHEN ha_xmin IS NULL THEN ha_w.\"values\"[pg_catalog.array_position(ha_w.columns, {text}::text)] \
                  ELSE ha_row.{name} END"
        ));
    }
    let (names, columns, shown) = (names.join(", "), columns.join(", "), shown.join(", "));
    let table = literal(&target.remote_name());
    // Its name in ha.row_versions.
    let digest =
        row_versions::key_expression(target).map_or_else(|| "NULL::bytea".to_owned(), |key| key.digest);
    let framed = frame(0, row.to_vec())?;
    let waits = match Decoder::new(&framed).next()? {
        Some(Message::Insert(insert)) => {
            bgworker::with_latest_snapshot(|| row_versions::name_of(target, &insert.new))?
        }
        _ => None,
    };
    let waits = waits.map_or_else(
        || "NULL::bytea".to_owned(),
        |(_, key)| {
            let digests = key.all().map(|digest| {
                let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
                format!("pg_catalog.decode('{hex}', 'hex')")
            });
            digests.collect::<Vec<_>>().join(", ")
        },
    );
    Ok(Some(format!(
        "SELECT {shown}, \
                (extract(epoch FROM coalesce(ha_v.committed_at, ha_at, ha_w.committed_at)) * 1000000)::bigint - 946684800000000, \
                CASE WHEN ha_xmin IS NULL THEN ha_w.origin WHEN ha_v.committed_at IS NULL THEN ha_o.node_id \
                     ELSE ha_v.origin END, \
                coalesce(ha_xmin, ha_w.key::text), pg_catalog.pg_current_snapshot()::text \
           FROM (SELECT *, {digest} AS ha_key \
                   FROM (SELECT {columns}, ha_xmin, ha_root, ha_at, ha_origin \
                           FROM ha.asked_row({table}, ARRAY[{names}], ARRAY[{keys}], ARRAY[{wanted}]) \
                                ha_answer (ha_values, ha_xmin, ha_root, ha_at, ha_origin)) ha_columns) ha_row \
           LEFT JOIN ha.origin_ids ha_o ON ha_o.roident = ha_origin \
           LEFT JOIN ha.row_versions ha_v ON ha_v.relation = ha_root AND ha_v.key = ha_key AND ha_v.holds_for::text = ha_xmin \
           LEFT JOIN ha.waiting_row_entries ha_w ON ha_xmin IS NULL AND ha_w.key IN ({waits}) AND ha_w.relation = ha_root"
    )))
}
