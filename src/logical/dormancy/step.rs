//! One step of waking or dissolving multi-master. It starts from the stored state, so any session can go on after an
//! interruption.

use std::time::Duration;

use pg_ha_join::lock_wait::{self, Holder};
use pgrx::pg_sys::Oid;
use serde::{Deserialize, Serialize};

use super::batch::{self, Extent, Item, Kind};
use crate::guc;
use crate::logical::catalog::dormancy::{self, STEP, State, UNCAPTURED_DDL};
use crate::logical::catalog::joins::{self, Reservation};
use crate::logical::catalog::repset_tables::{self, DEFAULT, Member};
use crate::logical::catalog::trust::require_trusted;
use crate::logical::catalog::{choices, join_state, schema_mode, write_sets};
use crate::logical::ddl::{lock, privileged};
use crate::logical::large_object::chunks;
use crate::logical::sequence::lone;
use crate::node::catalog;
use crate::node::events::{self, Severity};
use crate::node::local::{require_local_node, require_updated_primary};
use crate::node::peer::call::Call;
use crate::node::peer::groups;
use crate::pg::error::{Report, SqlResult, quoted_list, sentence};
use crate::pg::{lock_table, snapshot, spi, subxact, xact};

/// About as many as a batch converts.
const MANY_TABLES: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Goal {
    Wake,
    /// Wake it for a joining node.
    Join,
    Dissolve,
    /// Dissolve the cluster if only joins that did not finish have woken it.
    Revert,
}

impl Goal {
    /// Completes "cannot".
    pub(super) fn action(self) -> &'static str {
        match self {
            Goal::Wake | Goal::Join => "wake multi-master",
            Goal::Dissolve => "dissolve the cluster",
            Goal::Revert => "make multi-master dormant again",
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) goal: Goal,
    /// The caller's `ha.sequence_stride`.
    pub(super) stride: i32,
    /// The relations to lock before all others.
    pub(super) first: Vec<u32>,
    /// How long to wait for the first lock.
    #[serde(default)]
    pub(super) wait: Duration,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Progress {
    Done,
    More,
    /// `reason` is a sentence. `relation` could not be locked because of `holders`.
    Waiting {
        reason: String,
        relation: Option<u32>,
        holders: Vec<Holder>,
    },
}

impl Call for Request {
    const FUNCTION: &str = "dormancy_step";

    fn invalid(error: serde_json::Error) -> Report {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid request for a step")
            .detail(sentence(&error.to_string()))
            .hint("Call ha.cluster_create() or ha.cluster_dissolve() instead.")
    }
}

/// `ha.dormancy_step`.
pub(crate) fn respond(request: &str) -> SqlResult<String> {
    let mut request: Request = serde_json::from_str(request).map_err(Request::invalid)?;
    request.stride = request.stride.clamp(1, guc::MAX_SEQUENCE_STRIDE);
    request.wait = request.wait.min(lock_wait::LONGEST);
    require_updated_primary(request.goal.action())?;
    require_local_node()?;
    require_trusted(request.goal.action())?;
    let progress = match subxact::run(|| privileged(|| perform(&request, Extent::Batch))) {
        Err(caught) if batch::is_lock_failure(&caught) => Progress::Waiting {
            reason: "A transaction with DDL is still open.".to_owned(),
            relation: None,
            holders: Vec::new(),
        },
        outcome => outcome??,
    };
    serde_json::to_string(&progress).map_err(Request::invalid)
}

pub(super) fn perform(request: &Request, extent: Extent) -> SqlResult<Progress> {
    STEP.lock(false);
    // The lock may have waited for another step.
    privileged(|| match request.goal {
        Goal::Wake | Goal::Join => wake(request, extent),
        Goal::Revert if !super::is_reverting()? => Ok(Progress::Done),
        Goal::Dissolve | Goal::Revert => dissolve(request, extent),
    })
}

fn wake(request: &Request, extent: Extent) -> SqlResult<Progress> {
    let state = dormancy::state();
    if state == State::Awake {
        return Ok(Progress::Done);
    }
    if extent == Extent::All {
        // Other sessions do not see the new state before the commit.
        UNCAPTURED_DDL.lock(false);
    }
    let stride = lone::stride(request.stride)?;
    if state == State::Dormant {
        require_room(stride)?;
        lone::take_slot(stride)?;
        dormancy::set(State::Waking)?;
        dormancy::set_woken_by_join(request.goal == Goal::Join)?;
        dormancy::set_provisional(request.goal == Goal::Join)?;
        return Ok(Progress::More);
    }
    // In this order: the list has the tables of a transaction that is no longer among the holders.
    let has_open_ddl = !lock_table::transactions_holding(&UNCAPTURED_DDL.tag()).is_empty();
    let items = privileged(|| due_items(stride, extent))?;
    if !items.is_empty() {
        return batch::convert(items, request, extent, false, |item| match item.kind {
            Kind::Sequence => lone::interleave(item.oid),
            _ if dormancy::is_due(item.oid)? => Ok(repset_tables::insert(DEFAULT, &Member::whole(item.oid))?),
            _ => Ok(()),
        });
    }
    if has_open_ddl {
        return Ok(Progress::Waiting {
            reason: open_ddl()?,
            relation: None,
            holders: Vec::new(),
        });
    }
    // An old snapshot may lack tables. The next session that needs them converted goes on from here.
    if !snapshot::is_per_transaction() {
        spi::execute("DELETE FROM ha.exempt_tables", &[])?;
        dormancy::set(State::Awake)?;
        record("multi_master_woken", "multi-master is awake");
    }
    Ok(Progress::Done)
}

/// The tables and sequences that waking has yet to convert. It is empty only if there are none.
fn due_items(stride: i32, extent: Extent) -> SqlResult<Vec<Item>> {
    let mut items = tables_of("SELECT relation FROM ha.due_tables")?;
    // Each batch would list all sequences, and reach none of them.
    if extent == Extent::All || items.len() < MANY_TABLES {
        items.extend(lone::pending(stride)?.into_iter().map(Item::of_sequence));
    }
    Ok(items)
}

/// Fails if a sequence has too few values left to divide them among the groups.
pub(crate) fn require_room(stride: i32) -> SqlResult<()> {
    let mut outlooks = lone::outlooks(stride)?.into_iter();
    outlooks.try_for_each(|outlook| outlook.values_left.map(drop))
}

fn open_ddl() -> SqlResult<String> {
    let process = spi::read_one(
        "SELECT pid FROM pg_locks WHERE locktype = 'object' AND classid = 'pg_extension'::regclass AND objsubid = $1 \
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) AND granted",
        &[i32::from(UNCAPTURED_DDL.kind).into()],
        |row| row.maybe(1),
    )?;
    Ok(format!(
        "{} has run DDL and not ended yet.",
        batch::transaction_of(process.flatten())
    ))
}

fn dissolve(request: &Request, extent: Extent) -> SqlResult<Progress> {
    require_alone()?;
    let is_automatic = schema_mode::is_automatic();
    if is_automatic && dormancy::state() != State::Dormant {
        lock::acquire(None)?;
        // Waits for a node that is being registered.
        catalog::lock()?;
        if request.goal == Goal::Revert {
            // Waits for a session that needs multi-master for good.
            spi::execute("SELECT FROM ha.schema_state FOR UPDATE", &[])?;
            if !super::is_reverting()? {
                return Ok(Progress::Done);
            }
        }
        privileged(require_alone)?;
        spi::execute(
            "INSERT INTO ha.exempt_tables \
             SELECT relation FROM ha.eligible_tables WHERE is_customized OR NOT is_member \
             EXCEPT SELECT relation FROM ha.due_tables ON CONFLICT DO NOTHING",
            &[],
        )?;
        write_sets::delete_all()?;
        dormancy::set(State::Dormant)?;
        record("multi_master_dissolved", "multi-master is dormant");
        return Ok(Progress::More);
    }
    let mut items = tables_of(CONVERTED)?;
    items.extend(lone::interleaved()?.into_iter().map(Item::of_sequence));
    if items.is_empty() {
        if choices::get().is_some_and(|choices| choices.join_sends_large_objects) {
            chunks::stop_sending()?;
            choices::change(|choices| choices.join_sends_large_objects = false)?;
        }
        lone::release_slots()?;
        dormancy::set_woken_by_join(false)?;
        dormancy::set_provisional(false)?;
        return Ok(Progress::Done);
    }
    batch::convert(items, request, extent, true, |item| match item.kind {
        Kind::Sequence => lone::make_plain(item.oid),
        _ => make_plain(item.oid),
    })
}

/// The tables that schema mode `automatic` has put into the set `default`, and those that have kept their trigger because
/// they were in use when they left their last set.
const CONVERTED: &str = "\
    SELECT relation FROM ha.eligible_tables WHERE is_member AND NOT is_customized AND ha.schema_mode() = 'automatic' \
     UNION \
    SELECT tgrelid FROM pg_trigger WHERE tgfoid = 'ha.remember_delete()'::regprocedure AND tgparentid = 0 \
       AND tgrelid NOT IN (SELECT relation FROM ha.replication_set_tables)";

fn make_plain(table: Oid) -> SqlResult<()> {
    let query = "SELECT FROM ha.eligible_tables WHERE relation = $1::oid::regclass AND NOT is_customized";
    if !spi::look_up(query, &[table.into()], |_| Ok(()))?.is_empty() && repset_tables::delete(DEFAULT, table)?
    {
        spi::execute(
            "DELETE FROM ha.exempt_tables WHERE relation = $1::oid::regclass",
            &[table.into()],
        )?;
        return Ok(());
    }
    Ok(repset_tables::drop_delete_triggers(&[table])?)
}

fn require_alone() -> SqlResult<()> {
    let refusal = |reason: &str| {
        report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot dissolve the cluster while {reason}"
        )
    };
    let others = groups::others()?;
    if !others.is_empty() {
        let names = quoted_list(others.iter().map(|node| node.group_name.as_str()));
        return Err(refusal("it has other groups")
            .detail(format!("The other groups are {names}."))
            .hint("Remove them with ha.node_part(). For a subscriber, drop its subscription, and then call ha.node_drop() here."));
    }
    if let Some(Reservation { name, .. }) = joins::all()?.pop() {
        return Err(refusal("a node is joining")
            .detail(format!("See node \"{name}\" in ha.status_join."))
            .hint("Call ha.node_join_cancel() there. If that node is gone, remove it with ha.node_part(..., force => true)."));
    }
    match join_state::read()?.filter(|join| !join.step.accepts_writes()) {
        Some(join) => Err(refusal("this node takes no writes")
            .detail(format!(
                "Its state in ha.status_join is \"{}\".",
                join.step.state()
            ))
            .hint("If it was parted, call ha.node_accept_writes() first.")),
        None => Ok(()),
    }
}

/// The tables that a fixed query returns. The sets have no statistics yet, and a free plan would scan them for each table.
fn tables_of(tables: &str) -> SqlResult<Vec<Item>> {
    let query = format!(
        "SELECT oid, relkind = 'p' FROM ({tables}) listed (relation), \
                LATERAL (SELECT oid, relkind FROM pg_class WHERE oid = relation OFFSET 0) c ORDER BY 1"
    );
    Ok(spi::look_up(&query, &[], |row| {
        let kind = if row.get(2)? {
            Kind::Partitioned
        } else {
            Kind::Table
        };
        Ok(Item {
            oid: row.get(1)?,
            kind,
        })
    })?)
}

fn record(kind: &'static str, message: &'static str) {
    xact::after_commit(move || events::record(kind, Severity::Info, message, serde_json::json!({})));
}
