//! Failure story: an error quotes a row, and a view, the doctor or the status page shows it to someone who may not read the
//! table.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::{http, template};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::{call, forget_level, join};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "redaction_workers",
        "the error of an index job, a change or a statement shows a value to pg_monitor or over HTTP",
        workers,
    )
    .full_only(),
    Scenario::new(
        "redaction_join",
        "the error of a join's copy shows a value to pg_monitor or over HTTP",
        failed_join,
    ),
];

const VALUE: &str = "anna@example.com";

/// Node 1 is a cluster. Its functions fail on node 2 only.
fn first_node(stage: &Stage) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.http", "on").with("ha.retry_max", "1s"))?;
    let (one, port) = (cluster.node(1)?, cluster.node(2)?.port);
    template::use_ready_database(one, &cluster.database)?;
    one.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        literal(&one.dsn())
    ))?;
    one.exec(&format!(
        "CREATE ROLE watcher IN ROLE pg_monitor;
         CREATE TABLE people (id int PRIMARY KEY, mail text); INSERT INTO people VALUES (1, '{VALUE}');
         CREATE FUNCTION number(mail text) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
             $$ BEGIN IF current_setting('port') = '{port}' THEN RETURN mail::int; END IF; RETURN 0; END $$;
         CREATE FUNCTION allowed(mail text) RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS
             $$ BEGIN IF current_setting('port') = '{port}' THEN RAISE disk_full USING MESSAGE = mail; END IF; RETURN true; END $$;
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN RAISE insufficient_privilege USING MESSAGE = new.mail; END $$"
    ))?;
    Ok(cluster)
}

/// Of all that `pg_monitor` may read, a superuser finds the value in `places`, and a member of that role in none.
fn only_superusers_see(node: &Node, places: &str) -> Result<()> {
    let search = format!(
        "SELECT coalesce(string_agg(name, ' ' ORDER BY name COLLATE \"C\"), '')
           FROM (SELECT relname::text FROM pg_class
                  WHERE relnamespace = 'ha'::regnamespace AND relkind IN ('r', 'v') AND has_table_privilege('pg_monitor', oid, 'SELECT')
                  UNION ALL SELECT 'doctor()' OFFSET 0) readable (name)
          WHERE strpos(query_to_xml('SELECT * FROM ha.' || name, true, false, '')::text, '{VALUE}') > 0"
    );
    node.eventually(&search, places)?;
    let found = as_watcher(node, &search)?;
    ensure!(found.is_empty(), "pg_monitor finds the value in {found}");
    Ok(())
}

fn as_watcher(node: &Node, query: &str) -> Result<String> {
    let mut session = node.session()?;
    session.exec("SET ROLE watcher")?;
    session.text(query)
}

fn watcher_learns(node: &Node, query: &str, words: &[&str]) -> Result<()> {
    let found = as_watcher(node, query)?;
    ensure!(
        words.iter().all(|word| found.contains(word)),
        "{query} gives {found}"
    );
    Ok(())
}

/// Waits until the status page has these words, and checks all pages for the value.
fn pages_tell(node: &Node, words: &[&str]) -> Result<()> {
    let page = http::wait_for(node, "/ui", |page| {
        words.iter().all(|word| page.body.contains(word))
    })?;
    for body in [
        page.body,
        http::get(node, "/metrics")?.body,
        http::get(node, "/patroni")?.body,
    ] {
        ensure!(!body.contains(VALUE), "a page has the value: {body}");
    }
    Ok(())
}

fn workers(stage: &Stage) -> Result<()> {
    let cluster = first_node(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    join(&cluster, 2, 1)?;
    forget_level(one)?;
    one.exec(
        "CREATE TABLE guests (id int PRIMARY KEY, mail text);
         CREATE TRIGGER refuse BEFORE INSERT ON guests FOR EACH ROW EXECUTE FUNCTION refuse();
         ALTER TABLE guests ENABLE REPLICA TRIGGER refuse",
    )?;
    cluster.sync_all()?;

    // Whoever may build the index gets the whole error.
    let build = "CREATE INDEX CONCURRENTLY by_number ON people (number(mail))";
    one.rejects(build, &["22P02"], &[VALUE])?;
    only_superusers_see(two, "events")?;
    watcher_learns(
        two,
        "SELECT string_agg(message, ' ') FROM ha.events",
        &["by_number", "22P02"],
    )?;
    pages_tell(two, &["by_number", "22P02"])?;

    one.exec(&format!("INSERT INTO guests VALUES (1, '{VALUE}')"))?;
    only_superusers_see(two, "events exceptions")?;
    watcher_learns(
        two,
        "SELECT relation || ' ' || sqlstate FROM ha.exceptions",
        &["guests 42501"],
    )?;
    pages_tell(two, &["public.guests", "42501"])?;

    failed_copies(one, two)?;

    // The statement has the value too. It stops the subscription.
    one.exec(&format!(
        "SET ha.try_ddl = off; CREATE INDEX partial ON people (number(mail)) WHERE mail = '{VALUE}'; CREATE TABLE later ()"
    ))?;
    only_superusers_see(two, "doctor() events exceptions status_subscriptions")?;
    only_superusers_see(one, "ddl_history")?;
    let words = ["could not apply CREATE INDEX", "22P02", "ha.ddl_skip("];
    watcher_learns(two, "SELECT last_error FROM ha.status_subscriptions", &words)?;
    watcher_learns(
        two,
        "SELECT found FROM ha.doctor() WHERE check_name LIKE '%: status'",
        &words,
    )?;
    pages_tell(two, &words)?;

    // An error without data stays whole.
    two.kill_server()?;
    one.eventually(
        "SELECT last_error ~ 'Connection refused' FROM ha.status_subscriptions",
        "t",
    )?;
    watcher_learns(
        one,
        "SELECT last_error FROM ha.status_subscriptions",
        &["Connection refused"],
    )
}

/// The server adds the row to any error of a copy, and a value can be the name in an error about an object.
fn failed_copies(one: &Node, two: &Node) -> Result<()> {
    // A domain makes the rows travel as text.
    one.exec(&format!(
        "CREATE DOMAIN address AS text; CREATE TABLE letters (mail address PRIMARY KEY); INSERT INTO letters VALUES ('{VALUE}')"
    ))?;
    two.eventually(
        "SELECT count(*) FROM ha.tables WHERE relation::text = 'letters'",
        "1",
    )?;
    two.eventually("SELECT count(*) FROM letters", "1")?;
    let subscription = two.text("SELECT subscription_name FROM ha.subscriptions")?;
    for (sqlstate, condition) in [
        ("42P01", "quote_ident(VALUE)::regclass IS NULL"),
        (
            "54000",
            "array_fill(0, array_fill(1, ARRAY[length(VALUE)])) IS NULL",
        ),
    ] {
        // The row that is here would fail the check, and a copy skips one that is not valid.
        let mut session = two.session()?;
        session.exec("SET ha.replicate_ddl = off")?;
        session.exec(&format!(
            "ALTER DOMAIN address ADD CONSTRAINT here CHECK ({condition}) NOT VALID;
             UPDATE pg_constraint SET convalidated = true WHERE conname = 'here'"
        ))?;
        session.exec(&format!(
            "SELECT ha.sub_resync_table('{subscription}', 'letters')"
        ))?;
        two.eventually(&format!("SELECT count(*) FROM ha.copy_errors WHERE error ~ '{sqlstate}' AND strpos(error, '{VALUE}') > 0"), "1")?;
        only_superusers_see(
            two,
            "copied_tables doctor() events exceptions status_subscriptions status_tables",
        )?;
        watcher_learns(
            two,
            "SELECT max(last_error) FROM ha.copied_tables",
            &["letters", sqlstate],
        )?;
        pages_tell(two, &["letters", sqlstate])?;
        session.exec("ALTER DOMAIN address DROP CONSTRAINT here")?;
        two.eventually(
            "SELECT count(*) FROM ha.subscription_tables WHERE state <> 'ready'",
            "0",
        )?;
    }
    Ok(())
}

fn failed_join(stage: &Stage) -> Result<()> {
    let cluster = first_node(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // The function's own SQLSTATE is that of a full disk.
    one.exec("CREATE INDEX ON people (allowed(mail))")?;
    template::use_ready_database(two, &cluster.database)?;
    two.exec(&call(&cluster, 2, 1)?)?;
    two.eventually("SELECT state FROM ha.status_join", "failed")?;
    only_superusers_see(
        two,
        "copied_tables doctor() events status_join status_subscriptions status_tables",
    )?;
    let words = ["copy of table public.people failed", "53100"];
    watcher_learns(two, "SELECT max(last_error) FROM ha.subscription_tables", &words)?;
    pages_tell(two, &words)?;

    let error = as_watcher(two, "SELECT ha.wait_for_join('0 s')").err();
    let error = error
        .as_ref()
        .and_then(sql::server_error)
        .context("the join has not failed")?;
    ensure!(
        error.sqlstate == "53100" && !error.full_text().contains(VALUE),
        "ha.wait_for_join() says {error}"
    );
    Ok(())
}
