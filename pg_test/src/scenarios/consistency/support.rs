//! What the scenarios on consistency share.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use anyhow::{Result, anyhow, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::region::Region;
use crate::harness::sql::{self, ServerError, Session};
use crate::harness::{group, template};
use crate::runner::scenario::Stage;

pub(super) const STRICT: &str = "SELECT ha.set_consistency('strict')";
pub(super) const SYNCHRONOUS: &str = "SELECT ha.set_consistency('synchronous')";
pub(super) const CURRENT: &str = "SELECT bool_and(is_current) FROM ha.status_write_sets";
pub(super) const HOLDER: &str = "SELECT holder FROM ha.status_write_sets WHERE write_set = 'default'";
pub(super) const WAITING: &str = "SELECT sum(waiting) FROM ha.status_write_sets";

/// Conflicts, quarantined changes and parked rows.
pub(super) const TROUBLE: &str = "SELECT (SELECT count(*) FROM ha.conflicts), (SELECT count(*) FROM ha.exceptions), (SELECT count(*) FROM ha.waiting_rows)";

fn with_quick_retries(plan: Plan) -> Plan {
    plan.with("ha.retry_min", "100ms").with("ha.retry_max", "500ms")
}

/// Groups of one node in schema mode automatic, whose database belongs to the ordinary role `app`. It creates the schema.
pub(super) fn groups(stage: &Stage, plan: Plan, schema: &str) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(with_quick_retries(plan), "")?;
    set_up(&cluster, schema)?;
    cluster.sync_all()?;
    Ok(cluster)
}

/// Sets the schema mode of [`groups`], and creates their role and schema.
pub(super) fn set_up(cluster: &Cluster, schema: &str) -> Result<()> {
    let (first, database) = (cluster.node(1)?, &cluster.database);
    first.exec("SELECT ha.set_schema_mode('automatic')")?;
    first.exec(&format!(
        "CREATE ROLE app LOGIN; ALTER DATABASE {database} OWNER TO app; GRANT ALL ON SCHEMA public TO app"
    ))?;
    app(first)?.exec(schema)
}

/// Starts [`groups`] with the consistency strict.
pub(super) fn strict(stage: &Stage, plan: Plan, schema: &str) -> Result<Arc<Cluster>> {
    let cluster = groups(stage, plan, schema)?;
    cluster.node(1)?.exec(STRICT)?;
    cluster.sync_all()?;
    Ok(cluster)
}

/// Starts [`groups`] with the consistency synchronous, and waits until each has its read lease.
pub(super) fn synchronous(stage: &Stage, plan: Plan, schema: &str) -> Result<Arc<Cluster>> {
    let cluster = groups(stage, plan, schema)?;
    cluster.node(1)?.exec(SYNCHRONOUS)?;
    cluster.on_all(|node| node.eventually(CURRENT, "t"))?;
    Ok(cluster)
}

/// Three strict groups: the nodes 1, 4 and 5, which are the first of the returned regions; node 2; and node 3.
pub(super) fn strict_with_standbys(
    stage: &Stage,
    change: impl FnOnce(Plan) -> Plan,
    schema: &str,
) -> Result<(Arc<Cluster>, [Region; 3])> {
    let members = [vec![1, 4, 5], vec![2], vec![3]];
    strict_regions(stage, members, |plan| change(with_quick_retries(plan)), schema)
}

/// Three strict groups with these members. Their first are the nodes 1, 2 and 3.
pub(super) fn strict_regions(
    stage: &Stage,
    members: [Vec<usize>; 3],
    change: impl FnOnce(Plan) -> Plan,
    schema: &str,
) -> Result<(Arc<Cluster>, [Region; 3])> {
    let mut plan = group::plan(members.concat().len()).with("ha.max_clock_skew", "5s");
    for founder in [2, 3] {
        plan = plan.node(founder, |spec| spec.later = false);
    }
    let cluster = stage.cluster(change(plan))?;
    for founder in [1, 2, 3] {
        template::use_ready_database(cluster.node(founder)?, &cluster.database)?;
        cluster.create_node(cluster.node(founder)?)?;
    }
    for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        cluster.subscribe(from, to)?;
    }
    set_up(&cluster, schema)?;
    let regions = members.map(|members| Region::of(&cluster, members));
    for region in &regions {
        let (first, nodes) = (region.first_member()?, region.nodes()?);
        for standby in &nodes[1..] {
            group::register(first, standby, &cluster.database)?;
            standby.copy_from(first)?;
            standby.start()?;
        }
        if nodes.len() > 1 {
            region.wait_complete()?;
            region.wait_copied()?;
        }
    }
    cluster.node(1)?.exec(STRICT)?;
    cluster.sync(1, 2)?;
    cluster.sync(1, 3)?;
    Ok((cluster, regions))
}

/// A session of the database's owner.
pub(super) fn app(node: &Node) -> Result<Session> {
    let mut session = node.session()?;
    session.exec("SET SESSION AUTHORIZATION app")?;
    Ok(session)
}

pub(super) fn expect(session: &mut Session, query: &str, wanted: &str) -> Result<()> {
    let found = sql::show(&session.rows(query)?);
    ensure!(found == wanted, "{query}\ngives {found}\nand not {wanted}");
    Ok(())
}

/// The server's error for a statement that must fail with this SQLSTATE.
pub(super) fn fails(session: &mut Session, statement: &str, sqlstate: &str) -> Result<ServerError> {
    let outcome = session.exec(statement);
    let error = outcome
        .as_ref()
        .err()
        .and_then(sql::server_error)
        .filter(|error| error.sqlstate == sqlstate);
    error.ok_or_else(|| anyhow!("{statement} should fail with {sqlstate}: {outcome:?}"))
}

/// A statement that runs in the background.
pub(super) struct Pending(JoinHandle<(Session, Result<String>)>);

impl Pending {
    pub(super) fn start(mut session: Session, statement: &str) -> Pending {
        let statement = statement.to_owned();
        Pending(thread::spawn(move || {
            let outcome = session.rows(&statement).map(|rows| sql::show(&rows));
            (session, outcome)
        }))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.is_finished()
    }

    /// The session, and the rows or the SQLSTATE. A session that was closed gives "closed".
    pub(super) fn finish(self) -> Result<(Session, String)> {
        let (session, outcome) = self
            .0
            .join()
            .map_err(|_| anyhow!("a statement's thread panicked"))?;
        let failure = |error| sql::server_error(&error).map_or("closed".to_owned(), |error| error.sqlstate);
        Ok((session, outcome.unwrap_or_else(failure)))
    }

    pub(super) fn expect(self, wanted: &str) -> Result<Session> {
        let (session, found) = self.finish()?;
        ensure!(
            found == wanted,
            "a statement in the background gives {found:?} and not {wanted:?}"
        );
        Ok(session)
    }
}
