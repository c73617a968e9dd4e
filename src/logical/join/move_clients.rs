//! `ha.move_clients`: hands the writes and the routers' clients of this group over to another group.
//!
//! Several databases move in one step. The call works in each through two connections, one to each group.
//!
//! Until it records the move, the call only holds clients and closes the write gate in shared memory, and both end with
//! it. A group that was closed opens after that record, so the two never take writes together.

use std::cell::Cell;
use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_join::checks::some_of;
use pg_ha_join::move_clients::require_ready;
use pg_ha_join::request::{Request, SequencePosition, SequenceValue};
use pg_ha_model::Conninfo;
use pg_ha_model::text::count;
use pg_ha_router_api::topology::Topology;
use serde_json::{Value, json};

use super::contents;
use super::member::{GroupConnection, invalid, require_running};
use super::wait::require_own_transaction;
use crate::group::clients::{self, Destination};
use crate::group::fence;
use crate::logical::catalog::choices;
use crate::logical::sequence;
use crate::logical::wait::sync_event::sync_event;
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::local::require_origin;
use crate::node::peer;
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::InterruptMode;
use crate::pg::{self, encoding, latch, server, spi, xact};
use crate::router::{reports, session};
use crate::shmem::layout::Area;
use crate::shmem::router::Handover;
use crate::{guc, shmem};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Clients are held only once the other group catches up this fast, or has tried this often.
const SHORT_LAG: Duration = Duration::from_millis(200);
const CATCH_UP_ROUNDS: usize = 5;

/// One database of a move.
struct Database {
    oid: u32,
    name: String,
    /// It is one of several, so errors name it.
    is_named: bool,
    here: GroupConnection,
    there: GroupConnection,
    /// The values of sequences that the other group has got.
    sent: HashSet<SequenceValue>,
}

/// Moves the clients of this database, and of those on this server that `further_dsns` lead to. Returns false if all are
/// there already.
pub(crate) fn move_clients(name: String, timeout: Duration, further_dsns: &[String]) -> SqlResult<bool> {
    require_own_transaction("ha.move_clients()")?;
    if session::is_active() {
        return Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot call ha.move_clients() through a router"
        )
        .detail("The move would wait for this session's own transaction.")
        .hint("Connect to the primary's own port."));
    }
    let (local, nodes) = (require_origin()?, catalog::all()?);
    let Some(node) = nodes
        .iter()
        .find(|node| node.node_name == name || node.group_name == name)
    else {
        return Err(
            report!(ERRCODE_UNDEFINED_OBJECT, "node \"{name}\" does not exist")
                .detail("No node of that name is known in this database.")
                .hint("See ha.nodes for the known nodes."),
        );
    };
    if node.group_name == local.group_name {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "cannot move clients to their own group"
        )
        .detail(format!("Node \"{name}\" is in the local group."))
        .hint("Call the function on the primary of the group that serves the clients now."));
    }
    let (to, is_named) = (&node.group_name, !further_dsns.is_empty());
    let here = GroupConnection::connect(&nodes, &local.group_name)?;
    let mut databases = vec![Database::open(here, &nodes, to, is_named)?];
    for dsn in further_dsns {
        let here = GroupConnection::find(dsn, &[], InterruptMode::Interruptible)?;
        if here.name() != local.group_name {
            let message = format!("cannot move the clients of group \"{}\" from here", here.name());
            return Err(report!(ERRCODE_INVALID_PARAMETER_VALUE, message));
        }
        let nodes = here.response.nodes.clone();
        databases.push(Database::open(here, &nodes, to, is_named)?);
    }
    let destination = destination(to, &databases);
    let clients = clients::stored();
    databases
        .retain(|database| clients.moved_to(database.oid) != Some(to.as_str()) || database.is_closed_there());
    if databases.is_empty() {
        // The other group's members or passwords may have changed.
        clients::change(|clients| clients.add(destination))?;
        return Ok(false);
    }
    let held = move_all(&mut databases, destination, timeout)?.as_millis();
    let message = format!("clients were moved to group \"{to}\" after a pause of {held} ms");
    let names = Vec::from_iter(databases.iter().map(|database| &database.name));
    let details = json!({"group_name": to, "pause_ms": held as u64, "databases": names});
    events::record("clients_moved", Severity::Info, &message, details);
    Ok(true)
}

/// Returns for how long the clients were held.
fn move_all(databases: &mut [Database], destination: Destination, timeout: Duration) -> SqlResult<Duration> {
    in_each(databases, |database| require_fit(&database.here, &database.there))?;
    for _ in 0..CATCH_UP_ROUNDS {
        let mut longest = Duration::ZERO;
        in_each(databases, |Database { here, there, .. }| {
            let began = Instant::now();
            there.catch_up_with(here, || Ok(()))?;
            longest = longest.max(began.elapsed());
            Ok(())
        })?;
        if longest < SHORT_LAG {
            break;
        }
    }
    in_each(databases, |database| database.send_sequences(Vec::new()))?;

    let began = Instant::now();
    let hold = Hold::begin(&Vec::from_iter(databases.iter().map(|database| database.oid)))?;
    hold.close_gate()?;
    let closed_at = Instant::now();
    in_each(databases, |database| {
        database.send_last_changes(|| closed_at.elapsed() >= timeout)
    })?;
    hand_over(databases, destination)?;
    drop(hold);
    Ok(began.elapsed())
}

fn in_each(
    databases: &mut [Database],
    mut work: impl FnMut(&mut Database) -> SqlResult<()>,
) -> SqlResult<()> {
    databases.iter_mut().try_for_each(|database| {
        work(database).map_err(|error| {
            if database.is_named {
                error.prefixed(&format!("database \"{}\"", database.name))
            } else {
                error
            }
        })
    })
}

impl Database {
    fn open(mut here: GroupConnection, nodes: &[Node], to: &str, is_named: bool) -> SqlResult<Database> {
        let mut there = GroupConnection::connect(nodes, to)?;
        let sql = "SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()";
        let oid = here.value(sql, &[])?.parse().unwrap_or_default();
        let sql = "SELECT pg_catalog.current_database()";
        let (name, theirs) = (here.value(sql, &[])?, there.value(sql, &[])?);
        if theirs != name {
            let message = format!("cannot move clients to a database of another name, \"{theirs}\"");
            return Err(report!(ERRCODE_FEATURE_NOT_SUPPORTED, message)
                .detail(format!("The routers' clients ask for \"{name}\"."))
                .hint("Join the new group from a database of that name."));
        }
        Ok(Database {
            oid,
            name,
            is_named,
            here,
            there,
            sent: HashSet::new(),
        })
    }

    /// Whether the other group has moved its clients to this one, or has never had any.
    fn is_closed_there(&self) -> bool {
        self.there.about.awaits_clients || self.there.about.moved_to.as_deref() == Some(self.here.name())
    }

    /// With the gate closed, waits for the open transactions, and until the other group has all that they have written.
    fn send_last_changes(&mut self, is_late: impl Fn() -> bool) -> SqlResult<()> {
        let Database { here, there, .. } = self;
        let mut open: Vec<String> = here.ask(&Request::Writers { among: None })?;
        while !open.is_empty() {
            if is_late() {
                return Err(timed_out(&describe_writers(&open)?));
            }
            latch::pause(POLL_INTERVAL);
            open = here.ask(&Request::Writers { among: Some(open) })?;
        }
        let lag = format!("group \"{}\" to apply the last changes", there.name());
        there.catch_up_with(here, || if is_late() { Err(timed_out(&lag)) } else { Ok(()) })?;
        there.refresh()?;
        require_ready(&here.about, &there.about)?;
        // While both groups take writes, the older one's cycling sequences are the current ones.
        let unless_joined = (!self.is_closed_there()).then(|| self.there.name().to_owned());
        let cycling = self.here.ask(&Request::CyclingSequences { unless_joined })?;
        self.send_sequences(cycling)
    }

    /// Has the other group's sequences pass the local ones, except for the values that were sent before.
    fn send_sequences(&mut self, cycling: Vec<SequencePosition>) -> SqlResult<()> {
        let mut values: Vec<SequenceValue> = self.here.ask(&Request::Sequences)?;
        values.retain(|used| self.sent.insert(used.clone()));
        self.there.send(&Request::AdvanceSequences { values, cycling })
    }

    fn open_there(&mut self) -> SqlResult<()> {
        let from = self.here.name().to_owned();
        self.there.send(&Request::AcceptClients { from })
    }
}

fn timed_out(waiting_for: &str) -> Report {
    report!(ERRCODE_LOCK_NOT_AVAILABLE, "could not move the clients in time")
        .detail(format!(
            "The call was waiting for {waiting_for}. The clients stay on this group."
        ))
        .hint("Try again when there is less load and no long transaction. In SQL, ha.move_clients() takes a timeout.")
}

/// Says where to find the transactions with these virtual ids.
fn describe_writers(open: &[String]) -> SqlResult<String> {
    let sql = "SELECT DISTINCT coalesce('process ' || pid, 'see pg_prepared_xacts') FROM pg_locks \
                WHERE virtualtransaction = ANY ($1) ORDER BY 1 LIMIT 10";
    let places: Vec<String> = spi::read(sql, &[open.to_vec().into()], |row| row.get(1))?;
    let transactions = count(
        open.len(),
        "open or prepared transaction",
        "open or prepared transactions",
    );
    Ok(if places.is_empty() {
        transactions
    } else {
        format!("{transactions} ({})", places.join(", "))
    })
}

/// See [`Request::CyclingSequences`].
pub(super) fn cycling_sequences(unless_joined: Option<String>) -> SqlResult<Vec<SequencePosition>> {
    let joined_it = "SELECT FROM ha.join_state WHERE $1 = ANY (groups)";
    if let Some(group) = unless_joined
        && spi::read_one(joined_it, &[group.as_str().into()], |_| Ok(()))?.is_some()
    {
        return Ok(Vec::new());
    }
    sequence::cycling::positions()
}

/// Closes this group for good, and opens the other. After a failure between the two, another call completes the move.
fn hand_over(databases: &mut [Database], destination: Destination) -> SqlResult<()> {
    databases.sort_by_key(Database::is_closed_there);
    let count = databases.partition_point(|database| !database.is_closed_there());
    let (open, closed) = databases.split_at_mut(count);
    pg::injection::point!("move_caught_up");
    // A deposed primary does not know of its successor's commits.
    fence::require_open();
    // The routers go there at once, and need the position of the move.
    in_each(open, Database::open_there)?;
    // If the hold ended first, writes would resume and the entry could still commit, without their sequence values.
    latch::uninterrupted(|| {
        clients::change(|clients| clients.add(destination))?;
        if closed.is_empty() {
            return Ok(());
        }
        pg::injection::point!("move_recorded");
        in_each(closed, Database::open_there).map_err(|error| {
            error.hint("Both groups may refuse writes now. Repeat the move, in either direction.")
        })
    })
}

/// The group that serves this database's clients, if it is another.
pub(super) fn moved_to() -> Option<String> {
    Some(clients::stored().moved_to(server::database_oid())?.to_owned())
}

/// The entry that leads this group's routers to the other group. They poll that in the first of the databases.
fn destination(group: &str, databases: &[Database]) -> Destination {
    let mut dsns = BTreeMap::new();
    for node in databases
        .iter()
        .take(1)
        .flat_map(|first| &first.there.response.nodes)
    {
        if node.group_name == group
            && node.has_data()
            && let Ok(mut conninfo) = Conninfo::parse(&node.dsn)
            && peer::set_keepalives(&mut conninfo).is_ok()
        {
            dsns.insert(node.node_id.cast_unsigned(), conninfo.to_conninfo());
        }
    }
    let entry = |database: &Database| {
        let name = server::database_name(database.oid).unwrap_or_default();
        (encoding::encode(&name).into_owned(), database.oid)
    };
    Destination {
        group: group.to_owned(),
        databases: databases.iter().map(entry).collect(),
        dsns,
    }
}

fn require_fit(here: &GroupConnection, there: &GroupConnection) -> SqlResult<()> {
    require_ready(&here.about, &there.about)?;
    if let Some(subscription) = there.about.provider(here.name()) {
        require_running(there.name(), subscription)?;
    }
    if let Some(moved) = clients::stored()
        .moved
        .filter(|moved| moved.group != there.name())
    {
        return Err(report!(
            ERRCODE_OBJECT_IN_USE,
            "cannot move the clients while those of another database are on group \"{}\"",
            moved.group
        )
        .detail("A router leads to only one other group.")
        .hint("Move these to the same group, or the others back first."));
    }
    let topology: Topology = serde_json::from_value(reports::topology()?).map_err(invalid)?;
    match topology.guests.iter().find(|group| *group != there.name()) {
        None => Ok(()),
        Some(group) => Err(report!(ERRCODE_OBJECT_IN_USE, "cannot move the clients while the routers of group \"{group}\" lead here")
        .detail("A router follows only one move.")
        .hint("Point that group's clients at this group's routers, and stop its servers or turn \"ha.router\" off there.")),
    }
}

/// A sequence that is not interleaved would repeat the other group's ids. One that is would return lower ones.
pub(super) fn advance_sequences(values: Vec<SequenceValue>, cycling: Vec<SequencePosition>) -> SqlResult<()> {
    let mut local = Vec::new();
    for used in values {
        if !sequence::cycling::is_one(&used.schema, &used.name)
            && !sequence::pass_value(&used.schema, &used.name, used.value)?
        {
            local.push(used);
        }
    }
    sequence::cycling::adopt(cycling);
    contents::advance_sequences(&local)
}

/// The other group's side of the last step.
pub(super) fn accept(from: String) -> SqlResult<()> {
    // Two opposite moves at once would leave both groups closed.
    if shmem::area().is_some_and(|area| area.router.is_handing_over()) {
        return Err(concurrent_move());
    }
    let lsn = sync_event()?.cast_unsigned();
    choices::set_awaits_clients(false)?;
    clients::change(|clients| {
        clients.take_back(server::database_oid());
        clients.arrived = Some((from, lsn));
    })
}

/// Undoes a move without asking the other group. False if there was none.
pub(super) fn take_back() -> SqlResult<bool> {
    if moved_to().is_none() {
        return Ok(false);
    }
    clients::change(|clients| {
        clients.take_back(server::database_oid());
        clients.arrived.take_if(|_| clients.moved.is_none());
    })?;
    Ok(true)
}

/// Refuses to part a group that serves the clients of others, which would be left without writes.
pub(super) fn require_no_guests(group: &str, survivors: &[GroupConnection]) -> SqlResult<()> {
    let guests = survivors
        .iter()
        .filter(|member| member.about.moved_to.as_deref() == Some(group));
    let guests: Vec<&str> = guests.map(GroupConnection::name).collect();
    if guests.is_empty() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_IN_USE,
        "cannot part group \"{group}\" while it serves the clients of another"
    )
    .detail(format!(
        "These groups have moved their clients to it: {}.",
        some_of(&guests)
    ))
    .hint("Move them back first, with \"pg_ha upgrade --back\" or ha.move_clients()."))
}

/// The row of `ha.status_move`.
pub(crate) fn state() -> Value {
    match (moved_to(), clients::stored().arrived) {
        (Some(to), _) => json!({"moved_to": to}),
        (None, Some((from, _))) => json!({"moved_from": from}),
        (None, None) => json!({}),
    }
}

fn concurrent_move() -> Report {
    report!(ERRCODE_OBJECT_IN_USE, "another session is moving the clients")
        .hint("Wait for it, and see ha.status_move.")
}

/// The handover in shared memory. The routers hold their clients until it is dropped.
struct Hold(Rc<Cell<Option<&'static Area>>>);

impl Hold {
    fn begin(databases: &[u32]) -> SqlResult<Hold> {
        let area = shmem::area().filter(|area| area.router.begin_handover(databases));
        let area = area.ok_or_else(concurrent_move)?;
        let hold = Hold(Rc::new(Some(area).into()));
        // A FATAL error runs no destructor.
        let on_abort = Hold(hold.0.clone());
        xact::on_abort(move || drop(on_abort));
        latch::wake(area.controller_pid.load(Acquire));
        Ok(hold)
    }

    /// Waits for the routers' open transactions first, so that their clients see no error.
    fn close_gate(&self) -> SqlResult<()> {
        let deadline = Instant::now() + guc::switchover_drain_timeout() + guc::connect_timeout();
        let is_closed = |area: &Area| area.router.advance(Handover::Drained, Handover::Closed);
        while !self.0.get().is_some_and(is_closed) {
            if Instant::now() > deadline {
                return Err(report!(ERRCODE_CANNOT_CONNECT_NOW, "could not drain the routers")
                    .detail("The controller did not respond. The clients stay on this group.")
                    .hint("Check the server log, and try again."));
            }
            latch::pause(POLL_INTERVAL);
        }
        shmem::databases::all().for_each(|database| database.note_catalog_change());
        shmem::catalog_changed();
        Ok(())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(area) = self.0.take() {
            area.router.end_handover();
            latch::wake(area.controller_pid.load(Acquire));
        }
    }
}
