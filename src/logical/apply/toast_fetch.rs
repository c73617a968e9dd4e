//! The TOAST fetcher: completes rows whose unchanged TOAST values are not in the provider's WAL.
//!
//! A missing value is harmless while the local row is the one that the writer had. If that is not certain, or the row
//! must be inserted (it entered a row filter, or is missing here), the value is taken from the old row if that was
//! sent. Otherwise the row is fetched from the provider by its key.
//!
//! The fetched row may be newer than the stream position, so all of it is used, with its true version. If it no longer
//! exists, it was deleted or its key changed; see `Change::gone`.
//!
//! Until the change's own transaction is visible on the provider, a fetch returns the row as that transaction found it.
//! That row has exactly the unchanged values, which are used. The fetcher must not wait for the commit, which may be
//! waiting for this subscription.
//!
//! The fetcher also asks for the version of a row whose local one is frozen, and of unknown age.

use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use pg_ha_model::sql::quote_literal;
use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::conflict::{ChangeKind, Outcome, RejectReason, RowVersion};
use pg_ha_replication::protocol::codec::{
    CodecError, Column, Decoder, EncodeError, Encoder, Message, OldKind, Tuple,
};
use pg_ha_replication::snapshot;

use super::exec::table::{InsertMode, RowChange};
use super::exec::target::Target;
use super::exec::{ApplyError, ConflictResolver, OpenTarget};
use super::resolve::{FetchResult, StreamResolver};
use crate::guc;
use crate::logical::apply::exec::row_key;
use crate::logical::catalog::messages;
use crate::logical::clock;
use crate::node::peer::connection::{Peer, PeerError, Purpose};
use crate::pg::error::Report;
use crate::pg::libpq::InterruptMode;
use crate::pg::{bgworker, datum, latch, now, origin, spi};
use crate::shmem::{tombstone_hints, watermarks};

/// Why a row could not be completed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ToastFetchError {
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
    /// The fetched row is from a clock that is ahead.
    #[error("{0}")]
    Premature(Report),
}

/// The pause between fetches while the change's transaction is not visible on the provider.
const UNFINISHED_PAUSE: Duration = Duration::from_millis(20);

/// How long the connection is kept for further fetches.
const MAX_IDLE: Duration = Duration::from_secs(30);

/// The columns of a row as text.
type Values = Vec<Option<Vec<u8>>>;

/// The result of fetching a row.
enum Fetched {
    /// The row as it is now, and its true version.
    Now(Values, RowVersion),
    /// The row as the change's transaction found it.
    Before(Values),
    /// The row no longer exists.
    Gone,
    /// The change's transaction is not visible yet, and the earlier row does not help.
    Unseen,
}

/// Fetches rows from the provider of one subscription.
pub(crate) struct ToastFetcher {
    dsn: String,
    provider: NodeId,
    /// The open transaction's xid on the provider.
    xid: u32,
    /// The newest commit time that the open transaction has fetched, if that is newer than the transaction.
    newest_fetched: Option<PgTimestamp>,
    /// The connection to the provider, and when it was last used.
    connection: Option<(Peer, Instant)>,
}

impl ToastFetcher {
    pub(crate) fn new(dsn: &str, provider: NodeId) -> ToastFetcher {
        ToastFetcher {
            dsn: dsn.to_owned(),
            provider,
            xid: 0,
            newest_fetched: None,
            connection: None,
        }
    }

    /// Starts a transaction with this remote xid.
    pub(crate) fn begin(&mut self, xid: u32) {
        self.xid = xid;
    }

    /// Closes the connection if no row was fetched for a while.
    pub(crate) fn disconnect_if_idle(&mut self) {
        self.connection
            .take_if(|(_, used_at)| used_at.elapsed() >= MAX_IDLE);
    }

    /// Records that the open transaction has rows of this time, ahead of the streams.
    pub(crate) fn record_fetched(&mut self, time: PgTimestamp) {
        self.newest_fetched = self.newest_fetched.max(Some(time));
    }

    /// Informs this node's subscribers that its later changes may depend on fetched rows. Call before the commit.
    pub(crate) fn publish_fetched(&mut self) -> Result<(), spi::Error> {
        if let Some(newest_fetched) = self.newest_fetched.take() {
            // A reader of the fetched row must count as having seen this time.
            watermarks::record_fetched(newest_fetched);
            // A local change of the row must be newer than the fetched version.
            clock::raise(newest_fetched.0);
            origin::as_local(|| messages::emit_ahead(newest_fetched.0));
        }
        Ok(())
    }

    /// Resets the transaction's state after an abort.
    pub(crate) fn reset(&mut self) {
        self.newest_fetched = None;
    }

    /// Applies a change, and asks the provider where that is needed.
    pub(crate) fn apply(
        &mut self,
        target: &Target,
        table: &mut OpenTarget,
        relation: u32,
        change: &RowChange<'_, '_>,
        resolver: &mut StreamResolver<'_>,
    ) -> Result<Outcome, ToastFetchError> {
        loop {
            let outcome = self.apply_completed(target, table, relation, change, resolver)?;
            if resolver.has_undated_rival {
                return Ok(Outcome::Reject(RejectReason::OtherRowOfUnknownAge));
            }
            let Outcome::Reject(RejectReason::UnknownAge(kind, apparent)) = outcome else {
                return Ok(outcome);
            };
            match self.true_version(target, &row_at(target, change, kind), apparent)? {
                Some(version) => resolver.set_dated(kind, version),
                None => return Ok(outcome),
            }
        }
    }

    /// The version of the frozen local row with this key; None if the provider cannot tell yet. If the transaction that
    /// now has the row's `xmin` has written it, the provider gets that version too, and only later ones replace it.
    fn true_version(
        &mut self,
        target: &Target,
        row: &[Column<'_>],
        apparent: Version,
    ) -> Result<Option<RowVersion>, ToastFetchError> {
        let has_caught_up = watermarks::reported_watermark(self.provider) >= apparent.timestamp;
        let Some(query) = query(target, row)? else {
            return Ok(None);
        };
        let (found, _) = self.query_row(target, &query, 0)?;
        let [.., time, origin, _] = found.as_slice() else {
            return Err(ToastFetchError::Answer(target.name.clone()));
        };
        let origin = origin.clone().unwrap_or_else(|| self.provider.get().to_string());
        if *time == Some(apparent.timestamp.0.to_string()) && origin == apparent.origin.get().to_string() {
            return Ok(Some(RowVersion::Known(apparent)));
        }
        Ok(has_caught_up.then_some(RowVersion::NotAfter(PgTimestamp(0))))
    }

    /// Applies a change, completed where that is needed.
    fn apply_completed(
        &mut self,
        target: &Target,
        table: &mut OpenTarget,
        relation: u32,
        change: &RowChange<'_, '_>,
        resolver: &mut StreamResolver<'_>,
    ) -> Result<Outcome, ToastFetchError> {
        let outcome = table.apply(target, change, resolver)?;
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
        // Merge columns use the change's own values, and an unchanged one contributes nothing.
        let lacking = (0..row.len())
            .find(|col_idx| matches!(row[*col_idx], Column::Unchanged) && !target.is_merged(*col_idx));
        let fetched;
        if let Some(lacking) = lacking {
            let before = before(target, change, &row, resolver);
            let (values, version) = match self.fetch(target, &row, before.as_deref(), lacking, resolver)? {
                Fetched::Now(values, version) => (values, Some(version)),
                Fetched::Before(values) => (values, None),
                Fetched::Unseen => {
                    // That fact alone may be enough to resolve the change.
                    resolver.unseen = true;
                    return self.apply_completed(target, table, relation, change, resolver);
                }
                Fetched::Gone => {
                    tombstone_hints::record_skipped(target.oid.to_u32(), latest_anywhere());
                    resolver.set_fetched(FetchResult::Gone);
                    return Ok(table.apply(target, change, resolver)?);
                }
            };
            let own = RowVersion::Known(resolver.own_version());
            if let Some(version) = version.filter(|version| *version != own) {
                clock::admission::wait_briefly(version.timestamp()).map_err(ToastFetchError::Premature)?;
                self.record_fetched(version.timestamp());
            }
            resolver.set_fetched(FetchResult::Row(version.unwrap_or(own)));
            fetched = values;
            for (col_idx, (value, answered)) in row.iter_mut().zip(&fetched).enumerate() {
                if !target.is_merged(col_idx) && (version.is_some() || matches!(value, Column::Unchanged)) {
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
            _ => RowChange::Insert(&insert.new, InsertMode::LookupFirst),
        };
        Ok(table.apply(target, &whole, resolver)?)
    }

    /// Fetches a row. `before`: the row with the key that it had before the change's transaction, if that row has the
    /// unchanged values.
    fn fetch(
        &mut self,
        target: &Target,
        row: &[Column<'_>],
        before: Option<&[Column<'_>]>,
        lacking: usize,
        resolver: &StreamResolver<'_>,
    ) -> Result<Fetched, ToastFetchError> {
        let own = resolver.own_version();
        let Some(query) = query(target, row)? else {
            return Ok(Fetched::Gone);
        };
        let before = match before {
            Some(before) => self::query(target, before)?,
            None => None,
        };
        let unreadable = || ToastFetchError::Answer(target.name.clone());
        let started = Instant::now();
        let mut found = loop {
            let (found, seen) = self.query_row(target, &query, lacking)?;
            if seen {
                break found;
            }
            if let Some(before) = &before {
                let (mut found, seen) = if *before == query {
                    (found, seen)
                } else {
                    self.query_row(target, before, lacking)?
                };
                // Whether there is a row, and what its version was.
                let exists = found.pop().flatten().is_some();
                found.truncate(target.columns.len());
                if exists && !seen {
                    return Ok(Fetched::Before(to_server_encoding(found)));
                }
            }
            if !resolver.unseen {
                return Ok(Fetched::Unseen);
            }
            let waited = started.elapsed();
            if waited >= guc::connect_timeout() {
                return Err(ToastFetchError::Unfinished {
                    table: target.name.clone(),
                    xid: self.xid,
                    waited,
                });
            }
            latch::wait(UNFINISHED_PAUSE);
            bgworker::handle_interrupts(0);
        };
        // Whether there is a row.
        if found.pop().flatten().is_none() {
            return Ok(Fetched::Gone);
        }
        let (Some(origin), Some(time)) = (found.pop(), found.pop()) else {
            return Err(unreadable());
        };
        let version = match time {
            // Its commit time is no longer known, but it is at least as new as the change, which is visible there.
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
        Ok(Fetched::Now(
            to_server_encoding(found),
            RowVersion::Known(version.max(own)),
        ))
    }

    /// Runs the query. Also returns whether its snapshot includes the open transaction.
    fn query_row(
        &mut self,
        target: &Target,
        query: &str,
        lacking: usize,
    ) -> Result<(Vec<Option<String>>, bool), ToastFetchError> {
        let unreadable = || ToastFetchError::Answer(target.name.clone());
        let rows = self.ask(query).map_err(|error| ToastFetchError::Peer {
            table: target.name.clone(),
            column: target
                .columns
                .get(lacking)
                .map_or_else(String::new, |column| column.name.clone()),
            error: Box::new(error),
        })?;
        let mut found = rows.into_iter().next().ok_or_else(unreadable)?;
        let shown = found.pop().flatten().ok_or_else(unreadable)?;
        let seen = snapshot::is_visible(&shown, self.xid).ok_or_else(unreadable)?;
        Ok((found, seen))
    }

    fn ask(&mut self, query: &str) -> Result<Vec<Vec<Option<String>>>, PeerError> {
        // The provider may have ended an idle session. A new connection shows whether an error lasts.
        if let Some((mut connection, _)) = self.connection.take()
            && let Ok(rows) = connection.simple(query)
        {
            self.connection = Some((connection, Instant::now()));
            return Ok(rows);
        }
        let mut connection = Peer::connect(&self.dsn, Purpose::Sql, InterruptMode::Interruptible)?;
        let rows = connection.simple(query)?;
        self.connection = Some((connection, Instant::now()));
        Ok(rows)
    }
}

/// The latest time that another node's clock can show.
fn latest_anywhere() -> PgTimestamp {
    let skew = i64::try_from(guc::max_clock_skew().as_micros()).unwrap_or(0);
    PgTimestamp(now().max(clock::floor()).saturating_add(skew))
}

/// Converts fetched values to the server's encoding.
fn to_server_encoding(values: Vec<Option<String>>) -> Values {
    values
        .into_iter()
        .map(|value| value.map(|text| datum::to_server(&text)))
        .collect()
}

/// The row with its old key, if the provider's row from before the transaction has the change's unchanged values.
/// None for an insert (the row entered a row filter): the transaction may have changed it before, unseen by this
/// subscription.
fn before<'a>(
    target: &Target,
    change: &RowChange<'_, 'a>,
    row: &[Column<'a>],
    resolver: &StreamResolver<'_>,
) -> Option<Vec<Column<'a>>> {
    let RowChange::Update(old, new) = change else {
        return None;
    };
    let mut before = row.to_vec();
    if let Some((kind, old)) = target.changed_key(*old, new) {
        if !resolver.moves_an_older_row() {
            return None;
        }
        for (col_idx, value) in old_values(kind, old, &target.key_columns) {
            if target.key_columns.contains(&col_idx)
                && let Some(column) = before.get_mut(col_idx)
            {
                *column = value;
            }
        }
    }
    Some(before)
}

/// A row that has the key with which this part of a change is concerned.
fn row_at<'a>(target: &Target, change: &RowChange<'_, 'a>, part: ChangeKind) -> Vec<Column<'a>> {
    let (old, new) = match *change {
        RowChange::Insert(new, _) => (None, Some(new)),
        RowChange::Update(old, new) => (old, (part != ChangeKind::MoveAway).then_some(new)),
        RowChange::Delete(kind, old) => (Some((kind, old)), None),
    };
    let mut row = match new {
        Some(new) => new.columns().collect(),
        None => vec![Column::Unchanged; target.columns.len()],
    };
    if let Some((kind, old)) = old {
        take_from(&mut row, kind, old, &target.key_columns);
    }
    row
}

/// The values of an old row, with their column indexes.
fn old_values<'a>(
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
    for (col_idx, value) in old_values(kind, old, key_columns) {
        if let Some(column) = row.get_mut(col_idx)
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

/// The query for the row with this key; None if there is no key. It returns the columns, the commit time (microseconds
/// since 2000; NULL if no longer known), the origin node (NULL: the provider), a marker that the row exists, and the
/// query's snapshot, which is returned even without a row.
///
/// `ha.asked_row` reads the table, as its owner: the connecting role needs no rights on it.
fn query(target: &Target, row: &[Column<'_>]) -> Result<Option<String>, ToastFetchError> {
    let mut keys = Vec::new();
    let mut wanted = Vec::new();
    for col_idx in &target.key_columns {
        let (Some(column), Some(value)) = (target.columns.get(*col_idx), row.get(*col_idx)) else {
            return Ok(None);
        };
        let Some(text) = target.text_of(*col_idx, value)? else {
            return Ok(None);
        };
        keys.push(quote_literal(&column.name));
        wanted.push(quote_literal(&text));
    }
    if keys.is_empty() {
        return Ok(None);
    }
    let (keys, wanted) = (keys.join(", "), wanted.join(", "));
    let names: Vec<String> = target
        .columns
        .iter()
        .map(|column| quote_literal(&column.name))
        .collect();
    // The value as the server would send it, or that of the parked row.
    let (mut shown, mut columns) = (Vec::new(), Vec::new());
    for (col_idx, (column, text)) in target.columns.iter().zip(&names).enumerate() {
        let name = pg_ha_model::sql::quote_identifier(&column.name);
        columns.push(format!(
            "pg_catalog.convert_from(ha_values[{}], pg_catalog.getdatabaseencoding()) AS {name}",
            col_idx + 1
        ));
        shown.push(format!(
            "CASE WHEN ha_xmin IS NULL THEN ha_w.\"values\"[pg_catalog.array_position(ha_w.columns, {text}::text)] \
                  ELSE ha_row.{name} END"
        ));
    }
    let (names, columns, shown) = (names.join(", "), columns.join(", "), shown.join(", "));
    let table = quote_literal(&target.remote_name());
    // Its name in ha.row_versions.
    let digest = row_key::key_expression(target).map_or_else(|| "NULL::bytea".to_owned(), |key| key.digest);
    let framed = frame(0, row.to_vec())?;
    let parked_key = match Decoder::new(&framed).next()? {
        Some(Message::Insert(insert)) => {
            bgworker::with_latest_snapshot(|| row_key::name_of(target, &insert.new))?
        }
        _ => None,
    };
    let parked_key = parked_key.map_or_else(
        || "NULL::bytea".to_owned(),
        |(_, key)| {
            let digests = key.all().map(|digest| {
                let hex = HEXLOWER.encode(digest);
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
           LEFT JOIN ha.waiting_row_entries ha_w ON ha_xmin IS NULL AND ha_w.key IN ({parked_key}) AND ha_w.relation = ha_root"
    )))
}
