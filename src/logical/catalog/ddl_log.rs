//! `ha.ddl_log` and `ha.ddl_vote`, and the messages that carry DDL in the change stream.
#![allow(unsafe_code)]

use std::collections::BTreeMap;

use pg_ha_replication::ddl::ballot::{Attempt, Vote};
pub(crate) use pg_ha_replication::ddl::protocol::{Dependency, TableName};
use pgrx::pg_sys;
use serde::{Deserialize, Serialize};

use super::membership::extension_relation;
use crate::pg::datum;
use crate::pg::spi::{Error, execute, read, read_one};
use crate::pg::systable::{CatalogRow, scan};

/// The prefix of the transactional message that carries an [`Entry`].
pub(crate) const ENTRY_MESSAGE: &str = "pg_ha.ddl";

/// The prefix of the message that ends an attempt at the DDL lock, whose id is its text. It is transactional if the
/// attempt commits.
pub(crate) const END_MESSAGE: &str = "pg_ha.ddl_end";

/// The prefix of the message by which a node reports that its later changes may depend on DDL of another node. The text
/// is the DDL position. It is not transactional.
pub(crate) const POSITION_MESSAGE: &str = "pg_ha.ddl_position";

/// The prefix of the transactional messages with the rows of a materialized view, which follow its entry.
pub(crate) const ROWS_MESSAGE: &str = "pg_ha.ddl_rows";

/// The prefix of the message that asks groups to try a transaction's entries before it commits. It is not transactional.
pub(crate) const TRIAL_MESSAGE: &str = "pg_ha.ddl_trial";

/// Whether a logical message is one of these.
pub(crate) fn is_message(prefix: &str) -> bool {
    [
        ENTRY_MESSAGE,
        END_MESSAGE,
        POSITION_MESSAGE,
        ROWS_MESSAGE,
        TRIAL_MESSAGE,
    ]
    .contains(&prefix)
}

/// The replication set that carries DDL unless `ha.replicate_ddl()` names others.
pub(crate) const DEFAULT_SET: &str = "ddl_sql";

/// How many entries the log keeps.
const KEPT_ENTRIES: i64 = 10_000;

/// One entry of the log, as it is sent and stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// Its place in the cluster's order. None: it was written without the DDL lock, in schema mode `manual`.
    pub(crate) id: Option<i64>,
    /// The attempt that held the DDL lock.
    pub(crate) attempt: Option<String>,
    /// The start times of its transaction and its statement.
    pub(crate) times: (i64, i64),
    pub(crate) origin: String,
    pub(crate) role: String,
    pub(crate) superuser: bool,
    pub(crate) tag: String,
    /// The statement, with its password masked.
    pub(crate) command: String,
    pub(crate) action: Action,
}

/// What an entry does on each node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Action {
    Run(Box<Run>),
    /// `groups`: those of the cluster.
    SetMode {
        automatic: bool,
        groups: Vec<String>,
    },
    /// Suspends DDL for a joining node, or with None resumes it.
    Suspend {
        node: Option<String>,
    },
}

/// How to run a statement on another node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Run {
    pub(crate) sets: Vec<String>,
    pub(crate) settings: BTreeMap<String, String>,
    /// Rows that other nodes wrote before it might not fit afterwards, so they were frozen and drained.
    pub(crate) needs_freeze: bool,
    /// The tables whose replication set may change, and whether each needs its first one.
    pub(crate) tables: Vec<(TableName, bool)>,
    /// Tables that start to be replicated, and must hold no rows.
    pub(crate) empty_tables: Vec<TableName>,
    /// Table, column and value (an array of one element) with which ADD COLUMN filled the existing rows.
    pub(crate) missing_values: Vec<(TableName, String, String)>,
    /// Table, column and fill value of the columns that it adds without a freeze.
    pub(crate) late_columns: Vec<(TableName, String, Option<String>)>,
    /// The role that it creates. One that exists is accepted.
    pub(crate) new_role: Option<String>,
    pub(crate) has_password: bool,
    /// The statement with the password's verifier. It is sent, but not stored.
    pub(crate) with_verifier: Option<String>,
    pub(crate) concurrent_index: Option<ConcurrentIndex>,
    /// That index is built as a job, whatever the size of its table.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_job: bool,
    /// A unique index that the groups have built as a job. The statement is for a node that has not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) validated_index: Option<ConcurrentIndex>,
    /// An index that is dropped as a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dropped_index: Option<ConcurrentIndex>,
    /// The indexes without a constraint that its new tables have on the origin, if it may copy some with LIKE.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) copied_indexes: Option<Vec<CopiedIndex>>,
    /// The names that it has given on the origin. Old entries lack them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) names: Option<Names>,
    pub(crate) session_user: Option<String>,
    /// The major version of the origin's PostgreSQL. Old entries lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) major_version: Option<u32>,
    /// The search path as the session has written it, for `SET search_path FROM CURRENT`.
    pub(crate) written_search_path: Option<String>,
    /// The session's default search path, if it runs an extension's script.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) default_search_path: Option<String>,
    /// The origin has evaluated its CHECK constraints, for the rows that all nodes have.
    pub(crate) is_validated: bool,
    /// The origin has checked the foreign keys that it validates, for the rows that all nodes have.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) trusts_foreign_keys: bool,
    /// The bound of its partition, with constants in the place of expressions.
    pub(crate) partition_bound: Option<String>,
    /// A table that leaves its replication set first.
    pub(crate) made_unlogged: Option<TableName>,
    /// They are sent, but stored only until an index is built: they may be secrets.
    pub(crate) custom_settings: BTreeMap<String, String>,
    /// They are sent, but not stored: they need the rows that follow in the stream.
    pub(crate) results: Results,
    /// The entries of the origin's other databases that concern the same roles, and come first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) after: Vec<Dependency>,
    /// It is no statement but a change of consistency.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) consistency: Option<super::write_sets::Change>,
    /// It is a change of a merge rule or a resolver. Its statement is only for a group that does not know this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) conflict_rule: Option<super::rule_change::RuleChange>,
    /// Without `sets`, it is no statement but a new rule. Otherwise the rule of the relation that its query has filled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) residency: Option<super::residency::Change>,
    /// The table of that rule is to have none of its own. The rule is then what the table inherits.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) resets_residency: bool,
    /// A restore has run it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_restored: bool,
    /// A local materialized view, which each group fills by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) local_view: Option<TableName>,
    /// The tables whose rows it may check, and whether its transaction had changed their shared rows. They are not stored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) checked_tables: Vec<(TableName, bool)>,
    /// One of those is private on the origin.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) meets_private_rows: bool,
    /// This node has checked its rows in a trial. Only its replay sets this.
    #[serde(skip)]
    pub(crate) is_tried: bool,
    /// Its new index, which is not unique and has private rows. A group may build it as a job after its trial.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) private_index: Option<ConcurrentIndex>,
    /// Each group computes values of its own for private rows.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) computes_private_rows: bool,
}

impl Run {
    /// The key in `settings` of the schemas that the origin has searched. The temporary schema is not among them.
    pub(crate) const SCHEMAS: &str = "search_path";
}

/// What the origin has computed for existing rows, so that other nodes evaluate nothing.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Results {
    /// Tables that are emptied before the statement. Their rows follow as inserts.
    pub(crate) emptied: Vec<TableName>,
    /// New columns, and the constant that takes the place of their default while they are added.
    pub(crate) fill_values: Vec<(String, Option<String>)>,
    /// Its USING expressions name temporary objects, and are only needed for the emptied tables.
    pub(crate) skips_conversions: bool,
    /// A materialized view whose rows follow in messages.
    pub(crate) view: Option<TableName>,
}

/// An index that other nodes build or drop concurrently.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ConcurrentIndex {
    pub(crate) table: TableName,
    pub(crate) name: String,
}

/// The names that a statement has given.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Names {
    /// The names of the relations that it has created, renamed or moved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) relations: Vec<TableName>,
    /// Its new objects whose name the server may have chosen: what each is, in words without that name, and the name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) chosen: Vec<(String, String)>,
}

/// An index of a new table.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CopiedIndex {
    /// Its CREATE INDEX, under the canonical settings.
    pub(crate) definition: String,
    /// The statements that give it its tablespace and its comment.
    pub(crate) details: Vec<String>,
}

/// `ha.ddl_history.state`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Applied,
    Building,
    Skipped,
    /// It was applied after the freeze of its tables had ended.
    Unfrozen,
}

impl State {
    fn as_str(self) -> &'static str {
        match self {
            State::Applied => "applied",
            State::Building => "building",
            State::Skipped => "skipped",
            State::Unfrozen => "unfrozen",
        }
    }
}

impl Entry {
    pub(crate) fn to_json(&self) -> Result<String, Error> {
        serde_json::to_string(self).map_err(content)
    }

    pub(crate) fn run(&self) -> Option<&Run> {
        match &self.action {
            Action::Run(run) => Some(run),
            _ => None,
        }
    }

    /// Whether it has a statement for a subscriber of these sets.
    pub(crate) fn runs_in(&self, sets: &[String]) -> bool {
        self.run()
            .is_some_and(|run| run.sets.iter().any(|set| sets.contains(set)))
    }
}

fn content(error: serde_json::Error) -> Error {
    Error::Content {
        table: "ha.ddl_log",
        reason: error.to_string(),
    }
}

/// Shows the row of a table that has one, as last committed or as this transaction wrote it. False without the table.
fn read_row(table: &std::ffi::CStr, visit: impl FnMut(CatalogRow)) -> bool {
    // SAFETY: in a transaction; the table exists.
    extension_relation(table)
        .map(|table| unsafe { scan(table, pg_sys::InvalidOid, None, visit) })
        .is_some()
}

/// The id of the last entry.
pub(crate) fn position() -> i64 {
    let mut position = 0;
    read_row(c"schema_state", |row| position = row.bigint(c"ddl_position"));
    position
}

/// The id of the last entry that changes roles; 0: none.
pub(crate) fn last_role_statement() -> Result<i64, Error> {
    let sql = "SELECT coalesce(max(ddl_id), 0) FROM ha.ddl_log WHERE command_tag LIKE '% ROLE'";
    Ok(read_one(sql, &[], |row| row.get(1))?.unwrap_or(0))
}

/// The joining node for which DDL is suspended.
pub(crate) fn suspended_by() -> Option<String> {
    let mut node = String::new();
    read_row(c"schema_state", |row| node = row.name(c"suspended_by"));
    (!node.is_empty()).then_some(node)
}

pub(crate) fn set_suspended_by(node: Option<&str>) -> Result<(), Error> {
    // The supervisor watches for a suspension that outlasts its join.
    crate::pg::xact::after_commit(crate::shmem::catalog_changed);
    execute(
        "UPDATE ha.schema_state SET suspended_by = $1::text::name",
        &[node.into()],
    )
    .map(drop)
}

/// Rebuilds the indexes of pg_ha's tables that this transaction may have moved to another tablespace. PostgreSQL gives only
/// the table a new file, so after a rollback its indexes would keep the entries of rows that were written since.
fn reindex_moved_tables() -> Result<(), Error> {
    let tables: Vec<pgrx::pg_sys::Oid> = read(
        "SELECT c.oid FROM pg_catalog.pg_class c JOIN pg_catalog.pg_locks l ON l.relation = c.oid \
          WHERE c.relnamespace = 'ha'::pg_catalog.regnamespace AND c.relkind = 'r' \
            AND l.pid = pg_catalog.pg_backend_pid() AND l.mode = 'AccessExclusiveLock'",
        &[],
        |row| row.get(1),
    )?;
    tables.into_iter().for_each(crate::pg::compat::storage::reindex);
    Ok(())
}

/// Stores an entry under this id, which becomes the position. With None the position stays.
pub(crate) fn append(id: Option<i64>, entry: &Entry, state: State) -> Result<(), Error> {
    if pg_ha_replication::ddl::text::has_word(&entry.command, "tablespace") {
        reindex_moved_tables()?;
    }
    let mut stored = entry.clone();
    if let Action::Run(run) = &mut stored.action {
        (run.with_verifier, run.results, run.checked_tables) = Default::default();
        run.custom_settings.retain(|_, _| state == State::Building);
    }
    execute(
        "WITH moved AS (UPDATE ha.schema_state SET ddl_position = $1 WHERE $1 IS NOT NULL), \
              pruned AS (DELETE FROM ha.ddl_log WHERE ddl_id = $1 - $2) \
         INSERT INTO ha.ddl_log (ddl_id, at, origin_node, role_name, command_tag, command, state, entry) \
         VALUES ($1, '2000-01-01 00:00+00'::timestamptz + $3 * interval '1 microsecond', $4::text::name, \
                 $5::text::name, $6, $7, $8, $9)",
        &[
            id.into(),
            KEPT_ENTRIES.into(),
            entry.times.1.into(),
            entry.origin.as_str().into(),
            entry.role.as_str().into(),
            entry.tag.as_str().into(),
            entry.command.as_str().into(),
            state.as_str().into(),
            stored.to_json()?.into(),
        ],
    )
    .map(drop)
}

fn entries(condition: &str, id: i64) -> Result<Vec<(i64, Entry)>, Error> {
    let sql = format!("SELECT ddl_id, entry FROM ha.ddl_log WHERE {condition} ORDER BY ddl_id");
    read(&sql, &[id.into()], |row| {
        Ok((
            row.get(1)?,
            serde_json::from_str(&row.get::<String>(2)?).map_err(content)?,
        ))
    })
}

pub(crate) fn by_id(id: i64) -> Result<Option<Entry>, Error> {
    Ok(entries("ddl_id = $1", id)?.pop().map(|(_, entry)| entry))
}

pub(crate) fn after(id: i64) -> Result<Vec<Entry>, Error> {
    Ok(entries("ddl_id > $1", id)?
        .into_iter()
        .map(|(_, entry)| entry)
        .collect())
}

/// The entry whose index is not in the catalog yet. It can only be the last one.
pub(crate) fn building() -> Result<Option<(i64, Entry)>, Error> {
    Ok(entries("ddl_id = $1 AND state = 'building'", position())?.pop())
}

pub(crate) fn set_applied(id: i64) -> Result<(), Error> {
    execute(
        "UPDATE ha.ddl_log SET state = 'applied', entry = (entry::jsonb #- '{action,run,custom_settings}')::text \
          WHERE ddl_id = $1",
        &[id.into()],
    )
    .map(drop)
}

/// Records the value that ADD COLUMN gave to existing rows, for changes that were made without the column.
pub(crate) fn record_late_column(table: pg_sys::Oid, column: &str, value: Option<&str>) -> Result<(), Error> {
    execute(
        "WITH pruned AS (DELETE FROM ha.added_columns \
                          WHERE NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = relation \
                                               AND attnum = column_number AND NOT attisdropped)) \
         INSERT INTO ha.added_columns SELECT $1, attnum, $3 FROM pg_attribute WHERE attrelid = $1 AND attname::text = $2",
        &[table.into(), column.into(), value.into()],
    )
    .map(drop)
}

/// The numbers and values of a table's columns that [`record_late_column`] has recorded. In a transaction.
pub(crate) fn late_columns(table: pg_sys::Oid) -> Vec<(i32, Option<std::ffi::CString>)> {
    let mut columns = Vec::new();
    if let (Some(entries), Some(index)) = (
        extension_relation(c"added_columns"),
        extension_relation(c"added_columns_pkey"),
    ) {
        // SAFETY: in a transaction; the index starts with the table's oid.
        unsafe {
            scan(entries, index, Some(table), |row| {
                columns.push((row.integer(c"column_number"), row.text(c"value")))
            });
        }
    }
    columns
}

/// This group's vote.
pub(crate) fn vote() -> Vote {
    let mut vote = Vote::default();
    read_row(c"ddl_vote", |row| {
        vote.position = row.bigint(c"known_position");
        vote.holder = row.text(c"attempt").map(|id| Attempt {
            group: row.name(c"holder"),
            // SAFETY: a nul-terminated text in the database's encoding.
            id: unsafe { datum::identifier(id.as_ptr()) },
        });
    });
    // Read second: an applier advances it in the commit that releases the vote.
    vote.position = vote.position.max(position());
    vote
}

pub(crate) fn store_vote(holder: &Attempt, position: i64) -> Result<(), Error> {
    execute(
        "UPDATE ha.ddl_vote SET holder = $1::text::name, attempt = $2, known_position = $3",
        &[
            holder.group.as_str().into(),
            holder.id.as_str().into(),
            position.into(),
        ],
    )
    .map(drop)
}

/// Takes the vote back from an attempt that has ended, if that has it.
pub(crate) fn release_vote(attempt: &str) -> Result<(), Error> {
    execute(
        "UPDATE ha.ddl_vote SET holder = NULL, attempt = NULL WHERE attempt = $1",
        &[attempt.into()],
    )
    .map(drop)
}

/// A role's name and the verifier of its password.
pub(crate) fn role(role: pg_sys::Oid) -> Result<Option<(String, Option<String>)>, Error> {
    read_one(
        "SELECT rolname::text, rolpassword FROM pg_catalog.pg_authid WHERE oid = $1",
        &[role.into()],
        columns!(_, Option<_>),
    )
}
