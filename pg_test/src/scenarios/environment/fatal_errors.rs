//! Failure story: a worker dies of a FATAL error at every start, and `last_error` says only that it ended.

use anyhow::Result;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::add_everywhere;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "fatal_errors",
    "the error that ends an applier or a tablesync worker is only in the log",
    run,
)];

const DEADLY_TRIGGER: &str = "
    CREATE FUNCTION die() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60); RETURN NEW; END $$;
    CREATE TRIGGER die BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION die();
    ALTER TABLE t ENABLE REPLICA TRIGGER die";

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.subscribe(1, 2)?;
    let name = literal(&Cluster::subscription_name(one, two));
    two.exec(&format!("SELECT ha.sub_wait_for_sync({name}, '60 s')"))?;
    let shows = |what: &str, condition: &str| {
        let query = format!("SELECT {condition}, status, last_error FROM ha.status_subscriptions");
        wait::until(what, TIMEOUT, || {
            let seen = sql::show(&two.rows(&query)?);
            Ok(Probe::when(seen.starts_with("t |"), seen))
        })
    };
    let survives = |worker: &str, cause: &dyn Fn() -> Result<()>| {
        two.exec(DEADLY_TRIGGER)?;
        cause()?;
        shows(
            &format!("last_error has the {worker}'s error"),
            &format!("last_error LIKE 'the {worker} ended: terminating %57P01%'"),
        )?;
        two.exec("DROP FUNCTION die CASCADE")?;
        shows(
            "the subscription recovers",
            "status = 'replicating' AND last_error IS NULL AND EXISTS (TABLE t)",
        )
    };
    survives("applier", &|| one.exec("INSERT INTO t VALUES (1)"))?;
    survives("copier", &|| {
        two.exec(&format!("SELECT ha.sub_resync_table({name}, 't')"))
    })
}
