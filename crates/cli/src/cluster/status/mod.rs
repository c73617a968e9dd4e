//! The status of the whole cluster, as each group sees itself.
//!
//! It only reads, so it works on a fenced or isolated member. A group that cannot be asked is shown as the connected
//! member knows it. A standby knows neither the subscriptions nor the other groups' state, so its primary is asked too.

pub(crate) mod backups;
pub(crate) mod checks;
mod group_findings;
mod index_jobs;
mod previous_release;
pub(crate) mod render;
mod rows;
mod shards;
mod stopped;

use std::collections::BTreeSet;
use std::thread::{self, ScopedJoinHandle};

use pg_ha_model::report::Report;
use serde_json::{Value, json};

use self::checks::Checks;
use self::rows::{ClusterStatus, finding};
use self::shards::Shards;
use super::connection::{ANSWER_TIMEOUT, Connection};
use super::node::Node;
use super::session::{self, Login, Session};
use super::sites::{self, SiteMode};
use crate::terminal::error::{Error, Result};

/// Each takes a connection, of which a server in trouble may have few to spare.
const DATABASES_AT_ONCE: usize = 3;

/// The primary of the connected standby.
pub(crate) struct Primary {
    pub(crate) name: String,
    pub(crate) connection: Connection,
}

/// The table of nodes alone.
pub(crate) fn nodes_table(session: &Session) -> Result<String> {
    let report = collect(session, false)?.1;
    Ok(render::nodes(&report.nodes, !report.regions.is_empty()))
}

/// The table of a sharded cluster's groups alone.
pub(crate) fn shard_groups_table(connection: &Connection) -> Result<String> {
    Ok(Shards::read(connection)?.text())
}

/// The connected member's name, the report, and a standby's primary. The report has the results of `ha.doctor()` only for
/// the other groups, and only if `checks_others`.
pub(crate) fn collect(
    session: &Session,
    checks_others: bool,
) -> Result<(String, ClusterStatus, Option<Primary>)> {
    // In watch mode nodes come and go.
    let nodes = (session.connection).within(ANSWER_TIMEOUT, || session::read_nodes(&session.connection))?;
    let groups: BTreeSet<&str> = nodes.iter().map(|node| node.group.as_str()).collect();
    let others = groups.into_iter().filter(|group| *group != session.group);
    let (own, answers) = thread::scope(|scope| {
        let (login, nodes, is_sharded) = (&session.login, &nodes, session.is_sharded);
        let threads: Vec<_> = others
            .map(|group| {
                (
                    group,
                    scope.spawn(move || ask(login, nodes, group, is_sharded, checks_others)),
                )
            })
            .collect();
        let own = read_own_group(session, nodes);
        let answers = threads
            .into_iter()
            .map(|(group, thread)| (group, outcome(thread)));
        (own, answers.collect::<Vec<_>>())
    });
    let (name, mut report, primary) = own?;
    for (group, answer) in answers {
        match answer {
            Ok(other) => {
                report.nodes.retain(|node| node["group_name"] != group);
                let members = other.nodes.into_iter().filter(|node| node["group_name"] == group);
                report.nodes.extend(members.map(|mut node| {
                    node["is_local"] = json!(false);
                    node
                }));
                // The checks, which report these, run in the connected group only.
                let troubled = other.subscriptions.iter().filter_map(stopped::in_other_group);
                report.findings.extend(troubled);
                report.regions.extend(other.regions);
                report.subscriptions.extend(other.subscriptions);
                report.slots.extend(other.slots);
                report.lost_writes.extend(other.lost_writes);
                report.findings.extend(other.findings);
                report.findings_age = report.findings_age.max(other.findings_age);
                if other.shards.is_coordinators() {
                    report.shards = other.shards;
                }
            }
            Err(error) => report.findings.push(finding(
                &name,
                &format!("group \"{group}\""),
                &format!(
                    "shown as {name} knows it, because it could not be asked: {}",
                    error.message
                ),
                None,
            )),
        }
    }
    if let Some(mut facts) = report.previous_facts.take() {
        facts.survey = Some(previous_release::survey(
            report.previous_gate.take(),
            &report.subscriptions,
        ));
        report.of_group = Report::new(facts);
    }
    for row in &mut report.nodes {
        let node = nodes.iter().find(|node| row["node_name"] == node.name);
        row["address"] = json!(node.map(Node::address));
    }
    // A sharded group's own view has no rows for the members of other groups.
    for node in nodes.iter().filter(|_| session.is_sharded) {
        if !report
            .nodes
            .iter()
            .any(|row| row["group_name"] == node.group && row["node_name"] == node.name)
        {
            report.nodes.push(
                json!({"group_name": node.group, "node_name": node.name, "state": "unknown",
                                     "is_local": false, "address": node.address()}),
            );
        }
    }
    report
        .nodes
        .sort_by_key(|node| ["group_name", "node_name"].map(|key| node[key].as_str().map(str::to_owned)));
    Ok((name, report, primary))
}

fn outcome<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread
        .join()
        .unwrap_or_else(|_| Err(Error::new("internal error")))
}

fn read_own_group(session: &Session, nodes: &[Node]) -> Result<(String, ClusterStatus, Option<Primary>)> {
    let (name, mut report) = read_group(&session.connection, session.is_sharded)?;
    let primary = ask_primary(session, nodes, &mut report).unwrap_or_else(|error| {
        report.findings.push(finding(
            &name,
            &format!("group \"{}\"", session.group),
            &format!("its primary could not be asked: {}", error.message),
            Some("Its subscriptions and checks are missing here. Run pg_ha status on the primary."),
        ));
        None
    });
    Ok((name, report, primary))
}

/// On a standby that sees a primary, adds what only that knows. The group's own rows stay as the standby sees them.
fn ask_primary(session: &Session, nodes: &[Node], report: &mut ClusterStatus) -> Result<Option<Primary>> {
    let is_primary = |row: &&Value| {
        row["group_name"] == session.group
            && row["role"] == "primary"
            && row["is_local"] != true
            && !is_absent(row)
    };
    let row = report.nodes.iter().find(is_primary);
    let Some(node) = row.and_then(|row| nodes.iter().find(|node| row["node_name"] == node.name)) else {
        return Ok(None);
    };
    let connection = session.login.connect(node)?;
    let (name, known) = read_group(&connection, session.is_sharded)?;
    let is_member = |row: &Value| row["group_name"] == session.group;
    report.nodes.retain(is_member);
    report
        .nodes
        .extend(known.nodes.into_iter().filter(|row| !is_member(row)));
    report.subscriptions.extend(known.subscriptions);
    report.slots.extend(known.slots);
    report.lost_writes.extend(known.lost_writes);
    report.previous_gate = report.previous_gate.take().or(known.previous_gate);
    report.regions = known.regions;
    report.imports = known.imports;
    report.shards = known.shards;
    add_new(&mut report.findings, known.findings);
    Ok(Some(Primary { name, connection }))
}

/// Adds the findings of a second member, without those that both have made.
pub(crate) fn add_new(findings: &mut Vec<Value>, mut more: Vec<Value>) {
    let keys = ["group_name", "check_name", "found"];
    more.retain(|new| {
        !findings
            .iter()
            .any(|old| keys.iter().all(|key| old[key] == new[key]))
    });
    findings.extend(more);
}

fn is_absent(node: &Value) -> bool {
    node["state"] == "unreachable" || node["state"] == "unknown"
}

/// Another group's report on itself, from its primary if that answers.
fn ask(
    login: &Login,
    nodes: &[Node],
    group: &str,
    is_sharded: bool,
    with_checks: bool,
) -> Result<ClusterStatus> {
    let mut best = Err(Error::new("it has no member"));
    for node in nodes
        .iter()
        .filter(|node| node.group == group && !node.is_witness)
    {
        let is_primary = |row: &Value| row["is_local"] == true && row["role"] == "primary";
        let answer = login.connect(node).and_then(|connection| {
            let (name, mut report) = read_group(&connection, is_sharded)?;
            if with_checks && report.nodes.iter().any(is_primary) {
                let Checks {
                    findings: mut failed,
                    age,
                } = checks::read(&connection, &name);
                report.findings_age = age;
                failed.iter_mut().for_each(|row| row["group_name"] = json!(group));
                report.findings.extend(failed);
            }
            Ok(report)
        });
        if answer
            .as_ref()
            .is_ok_and(|report| report.nodes.iter().any(is_primary))
        {
            return answer;
        }
        best = best.or(answer);
    }
    best
}

fn read_group(connection: &Connection, is_sharded: bool) -> Result<(String, ClusterStatus)> {
    // A sharded group's views wait for the other groups.
    let limit = ANSWER_TIMEOUT * if is_sharded { 8 } else { 1 };
    connection.within(limit, || read_views(connection, is_sharded))
}

fn read_views(connection: &Connection, is_sharded: bool) -> Result<(String, ClusterStatus)> {
    let rows = |sql: &str| -> Result<Vec<Value>> {
        Ok(connection
            .objects(sql, &[])?
            .into_iter()
            .map(|mut row| row["row"].take())
            .collect())
    };
    let nodes = rows(
        "SELECT to_jsonb(s) || jsonb_build_object('replay_lag', extract(epoch FROM replay_lag), \
                'lease_remaining', extract(epoch FROM lease_remaining), 'clock_skew', extract(epoch FROM clock_skew), \
                'last_seen_ago', extract(epoch FROM clock_timestamp() - last_seen), \
                'priority', (SELECT min(priority) FROM ha.nodes n WHERE n.node_name = s.node_name), \
                'reporting', EXISTS (SELECT FROM ha.nodes n WHERE n.node_name = s.node_name AND options ->> 'reporting' = 'true')) \
             AS row FROM ha.status s",
    )?;
    let local = nodes
        .iter()
        .find(|node| node["is_local"] == true)
        .cloned()
        .unwrap_or_default();
    let name = local["node_name"].as_str().unwrap_or_default().to_owned();
    let mut report = ClusterStatus {
        nodes,
        ..ClusterStatus::default()
    };
    if is_sharded {
        report.shards = Shards::read(connection)?;
    }
    let mode = SiteMode::of(connection);
    if mode != SiteMode::None {
        report.regions = sites::regions(connection).unwrap_or_default();
        for row in &mut report.regions {
            row["group_name"] = local["group_name"].clone();
        }
    }
    report.of_group = match super::report::read(connection)? {
        Some(of_group) => of_group,
        None => {
            let facts = previous_release::facts(connection, &report.nodes, &local, mode);
            Report::new(report.previous_facts.insert(facts).clone())
        }
    };
    // Only a primary runs the subscriptions, so only it knows their state.
    if local["role"] == "primary" {
        report.subscriptions = subscriptions(connection, &name)?;
        report.findings.extend(index_jobs::findings(connection, &name));
        report.lost_writes = lost_writes(connection, &name);
        if report.previous_facts.is_some() {
            report.previous_gate = previous_release::token(connection, &local, &report.subscriptions);
        }
        // Only a superuser may ask, and an outdated catalog lacks the function.
        report.imports = connection
            .objects("SELECT * FROM ha.import_subscriptions()", &[])
            .unwrap_or_default();
        add_databases(connection, &local, &mut report);
    }
    // An outdated catalog lacks these columns.
    report.slots = rows(
        "SELECT to_jsonb(s) || jsonb_build_object('time_left', extract(epoch FROM time_left)) AS row \
           FROM ha.status_slots s WHERE behind OR wal_status = 'lost' ORDER BY slot_name",
    )
    .unwrap_or_default();
    let of_group = group_findings::rows(connection, &name, &report.of_group, &report.nodes);
    report.findings.splice(..0, of_group);
    let stopped = report
        .subscriptions
        .iter()
        .filter_map(|row| stopped::on_ddl(&name, row));
    report.findings.extend(stopped);
    let gates = closed_gate(connection, &local, &format!("group {}", local["group_name"]));
    let gate = gates
        .first()
        .map(|row| previous_release::closed_gate(&local, row));
    report.previous_gate = gate.or(report.previous_gate.take());
    report.findings.extend(gates);
    Ok((name, report))
}

fn subscriptions(connection: &Connection, node: &str) -> Result<Vec<Value>> {
    let sql = "SELECT to_jsonb(s) || jsonb_build_object('lag', extract(epoch FROM lag), \
                      'copy_eta', extract(epoch FROM copy_eta), 'node_name', $1::text) AS row \
                 FROM ha.status_subscriptions s ORDER BY subscription_name";
    let rows = connection.objects(sql, &[&node])?.into_iter();
    Ok(rows.map(|mut row| row["row"].take()).collect())
}

/// The tables of the connected database in which this primary has seen writes lose. An outdated catalog gives none.
fn lost_writes(connection: &Connection, node: &str) -> Vec<Value> {
    // Planning the query costs a new session more than asking this first.
    if !connection
        .exists("SELECT FROM ha.conflicts LIMIT 1", &[])
        .unwrap_or(false)
    {
        return Vec::new();
    }
    let mut rows = connection
        .objects(pg_ha_replication::conflict::LOST_WRITES, &[])
        .unwrap_or_default();
    for row in &mut rows {
        row["node_name"] = json!(node);
        row["database"] = json!(connection.database());
    }
    rows
}

/// Adds the subscriptions and findings of a primary's further databases. All subscriptions then name their database.
fn add_databases(first: &Connection, local: &Value, report: &mut ClusterStatus) {
    let databases = first.replicated_databases();
    let further = databases.get(1..).unwrap_or_default();
    for row in report.subscriptions.iter_mut().filter(|_| !further.is_empty()) {
        row["database"] = json!(first.database());
    }
    let node = local["node_name"].as_str().unwrap_or_default();
    let is_previous = report.previous_facts.is_some();
    for batch in further.chunks(DATABASES_AT_ONCE) {
        let answers: Vec<_> = thread::scope(|scope| {
            let threads = batch.iter().map(|database| {
                let parameters = first.parameters_with(&[("dbname", database)]);
                scope.spawn(move || {
                    let connection = Connection::open(&parameters?)?;
                    connection.within(ANSWER_TIMEOUT, || read_database(&connection, local, is_previous))
                })
            });
            threads.collect::<Vec<_>>().into_iter().map(outcome).collect()
        });
        for (database, answer) in batch.iter().zip(answers) {
            match answer {
                Ok(read) => {
                    report.subscriptions.extend(read.subscriptions);
                    report.lost_writes.extend(read.lost_writes);
                    report.findings.extend(read.findings);
                    report.previous_gate = report.previous_gate.take().or(read.previous_gate);
                }
                Err(error) => report.findings.push(finding(
                    node,
                    &format!("database \"{database}\" on {node}"),
                    &format!("could not be asked: {}", error.message),
                    None,
                )),
            }
        }
    }
}

/// `is_previous`: the catalog is of `Release::PREVIOUS`.
fn read_database(connection: &Connection, local: &Value, is_previous: bool) -> Result<ClusterStatus> {
    let node = local["node_name"].as_str().unwrap_or_default();
    let database = connection.database();
    let mut subscriptions = subscriptions(connection, node)?;
    for row in &mut subscriptions {
        row["database"] = json!(database);
    }
    let mut findings = index_jobs::findings(connection, node);
    let subject = format!("database \"{database}\" of group {}", local["group_name"]);
    findings.extend(closed_gate(connection, local, &subject));
    Ok(ClusterStatus {
        previous_gate: is_previous
            .then(|| previous_release::token(connection, local, &subscriptions))
            .flatten(),
        subscriptions,
        findings,
        lost_writes: lost_writes(connection, node),
        ..ClusterStatus::default()
    })
}

/// Why the connected database of the `local` node takes no writes, if its write gate is closed.
fn closed_gate(connection: &Connection, local: &Value, subject: &str) -> Vec<Value> {
    let mut findings = Vec::new();
    let mut add = |why: String, hint: &str| {
        let name = local["node_name"].as_str().unwrap_or_default();
        findings.push(finding(
            name,
            subject,
            &format!("takes no writes: {why}"),
            Some(hint),
        ));
    };
    // An outdated catalog lacks these views.
    let sql = "SELECT concat_ws(', ', state, 'step ' || step, last_error) FROM ha.status_join \
                WHERE node_name = $1 AND state <> 'ready'";
    if let Ok(Some(state)) = connection.value(sql, &[&local["group_name"].as_str()]) {
        add(state, "See ha.status_join there.");
    }
    if let Ok(Some(other)) = connection.value("SELECT moved_to FROM ha.status_move", &[]) {
        let why = format!("its clients were moved to group \"{other}\"");
        add(why, "\"pg_ha upgrade --dry-run\" shows the next step.");
    }
    let awaits_clients = "SELECT FROM ha.schema_state WHERE awaits_clients AND EXISTS (SELECT FROM ha.subscriptions) \
                             AND NOT EXISTS (SELECT FROM ha.status_move WHERE moved_to IS NOT NULL)";
    if connection.exists(awaits_clients, &[]).unwrap_or(false) {
        add(
            "it has joined for a major upgrade".to_owned(),
            "\"pg_ha upgrade\" moves the clients to it.",
        );
    }
    findings
}
