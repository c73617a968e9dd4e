//! Failure story: the new node has the rows that refer to large objects, but not the objects, or not their owners and
//! grants.

use anyhow::Result;

use super::support::{await_hold, call, hold_before, prepare_holds, wait_ready};
use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::template;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "large_objects_copied",
    "a join leaves out large objects, their owners, grants or comments, or cannot resume or cancel their copy",
    copied,
)
.full_only()];

/// Objects of every shape: empty, of several chunks, sparse, ending in a hole, and with an OID above 2^31.
pub(crate) const OBJECTS: &str = r#"
    CREATE ROLE "Ann ""A"" =r/"; CREATE ROLE bob; CREATE ROLE carl;
    SELECT lo_create(101), lo_from_bytea(102, 'small'), lo_create(104), lo_create(105), lo_from_bytea(4000000000, 'high'),
           lo_from_bytea(103, (SELECT string_agg(sha256(int4send(n)), '') FROM generate_series(1, 80000) n));
    SELECT lo_put(104, 5000000000, 'far'), lo_truncate(lo_open(105, 131072), 2 * 1024 * 1024);
    ALTER LARGE OBJECT 102 OWNER TO "Ann ""A"" =r/";
    GRANT SELECT ON LARGE OBJECT 102 TO bob WITH GRANT OPTION;
    GRANT UPDATE ON LARGE OBJECT 102 TO PUBLIC;
    SET ROLE bob; GRANT SELECT ON LARGE OBJECT 102 TO carl; RESET ROLE;
    REVOKE ALL ON LARGE OBJECT 101 FROM postgres;
    COMMENT ON LARGE OBJECT 103 IS 'it''s größer'"#;

/// A line for each object, with all that a node knows about it. Holes count as zeros.
const STATE: &str = r"
    SELECT format('%s %s %s %s %s %s %s', oid, lomowner::regrole, lomacl, obj_description(oid, 'pg_largeobject'),
           ARRAY(SELECT deptype::text || refobjid::regrole FROM pg_shdepend
                  WHERE classid = 'pg_largeobject'::regclass AND objid = m.oid ORDER BY 1),
           (SELECT coalesce(max(pageno * 2048::bigint + length(data)), 0) FROM pg_largeobject WHERE loid = m.oid),
           (SELECT md5(string_agg(pageno || md5(rtrim(data, '\x00')), '' ORDER BY pageno)) FROM pg_largeobject
             WHERE loid = m.oid AND rtrim(data, '\x00') <> ''))
      FROM pg_largeobject_metadata m ORDER BY oid";

/// A node has the same objects as another.
pub(crate) fn expect_objects_of(source: &Node, node: &Node) -> Result<()> {
    let wanted = sql::show(&source.rows(STATE)?);
    node.expect(STATE, &wanted)
}

fn copied(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    let (one, new, database) = (cluster.node(1)?, cluster.node(2)?, &cluster.database);
    template::use_ready_database(one, database)?;
    prepare_holds(&cluster, new)?;
    // The role of the link cannot read the objects itself.
    cluster.everywhere("CREATE ROLE ha_link LOGIN REPLICATION IN ROLE ha_replication")?;
    let dsn = literal(&format!("{} user=ha_link", one.dsn()));
    one.exec(&format!("SELECT ha.cluster_create('n1', {dsn})"))?;
    one.exec("SELECT ha.replicate_large_objects(false)")?;
    one.exec(OBJECTS)?;
    one.exec("SELECT lo_from_bytea(n, int4send(n)) FROM generate_series(1001, 1700) n")?;
    let join = call(&cluster, 2, 1)?;
    let with_object = format!("SELECT lo_create(7); {join}");
    new.rejects(&with_object, &["55000"], &["large object 7"])?;

    hold_before(new, "subscribe")?;
    new.exec(&join)?;
    await_hold(new, "subscribe")?;
    expect_objects_of(one, new)?;
    new.expect("SELECT ha.node_join_cancel()", "t")?;
    let count = "SELECT count(*) FROM pg_largeobject_metadata";
    new.expect(count, "0")?;

    // The last batch fails for want of a role, and the server crashes. The others are not copied again.
    hold_before(new, "large objects")?;
    new.exec(&join)?;
    await_hold(new, "large objects")?;
    one.exec("SET LOCAL ha.replicate_ddl = off; CREATE ROLE late; ALTER LARGE OBJECT 1700 OWNER TO late")?;
    hold_before(new, "")?;
    let failure = r#"SELECT step, last_error ~ 'role "late" does not exist' FROM ha.status_join"#;
    new.eventually(failure, "large objects | t")?;
    new.expect(count, "504")?;
    let writer = "SELECT xmin FROM pg_largeobject_metadata WHERE oid = 103";
    let before = new.text(writer)?;
    new.exec("CHECKPOINT")?;
    new.kill_server()?;
    new.start()?;
    new.exec("SET LOCAL ha.replicate_ddl = off; CREATE ROLE late")?;
    new.eventually("SELECT step <> 'large objects' FROM ha.status_join", "t")?;
    wait_ready(new)?;
    expect_objects_of(one, new)?;
    new.expect(writer, &before)?;
    let readers = "SET LOCAL ROLE carl; SELECT convert_from(lo_get(102), 'UTF8')";
    new.expect(readers, "small")?;
    cluster.everywhere("UPDATE ha.schema_state SET has_local_large_objects = false")?;
    let finding = "SELECT ok, found FROM ha.doctor() WHERE check_name = 'large objects'";
    let found = "f | 706 not replicated, such as 101, 102, 103, 104, 105";
    cluster.expect_all(finding, found)
}
