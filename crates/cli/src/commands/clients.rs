//! `pg_ha clients`: the clients of all routers that wait for a backend or hold one.

use pg_ha_model::Conninfo;
use serde_json::{Value, json};

use crate::cluster::connection::Connection;
use crate::cluster::release;
use crate::cluster::session::Session;
use crate::terminal::error::Result;
use crate::terminal::output::{self, text};

const OWN_ROUTER: &str = "SELECT $1::text AS router, client, client ->> 'database' AS database, client ->> 'role_name' AS role \
                            FROM jsonb_array_elements(ha.router_clients()) client \
                           WHERE client ->> 'state' = 'waiting' OR client ->> 'backend_pid' IS NOT NULL";
/// The role and the database are the server's word, and the rest is the router's.
const STANDALONE_ROUTERS: &str = "\
    SELECT coalesce(report ->> 'address', $1) || ' (standalone)' AS router, client, report ->> 'database' AS database, \
           report ->> 'role_name' AS role \
      FROM jsonb_array_elements(ha.router_stalls()) report, jsonb_array_elements(report #> '{stall,clients}') client \
     WHERE report #>> '{stall,member}' IS NULL";
/// The server hides the text of a query from a role that may not see it. The last column says that a session is of interest
/// even if no router has reported it.
const BACKENDS: &str = "\
    SELECT $1::text AS node_name, pid, usename, datname, application_name, state, query, \
           coalesce(host(client_addr) || ':' || client_port, 'local') AS client, \
           round(extract(epoch FROM now() - xact_start), 1) AS seconds, \
           CASE WHEN wait_event_type = 'Lock' THEN array_to_string(pg_blocking_pids(pid), ' ') END AS blocked_by, \
           xact_start < now() - interval '1 s' AS is_long \
      FROM pg_stat_activity WHERE backend_type = 'client backend' AND state IS NOT NULL";

/// The clients of the routers that a member knows, and its backends.
fn read(connection: &Connection, name: &str) -> Result<(Vec<Value>, Vec<Value>)> {
    let mut clients = connection.objects(OWN_ROUTER, &[&name])?;
    if release::stored_catalog_has(connection, "router_stalls")? {
        clients.extend(connection.objects(STANDALONE_ROUTERS, &[&name])?);
    }
    Ok((clients, connection.objects(BACKENDS, &[&name])?))
}

fn row(found: &Value, backends: &[Value]) -> Value {
    let client = &found["client"];
    let is_its = |backend: &&Value| {
        backend["pid"] == client["backend_pid"]
            && backend["node_name"] == client["node_name"]
            && backend["usename"] == found["role"]
    };
    let backend = backends.iter().find(is_its).unwrap_or(&Value::Null);
    json!({
        "router": found["router"],
        "database": found["database"],
        "role_name": found["role"],
        "client": format!("{}:{}", text(&client["client_addr"]), client["client_port"]),
        "application_name": client["application_name"],
        "state": client["state"],
        "seconds": client["busy_for_us"].as_u64().map(|time| (time / 100_000) as f64 / 10.0),
        "pinned": client["pinned"],
        "node_name": client["node_name"],
        "backend_pid": client["backend_pid"],
        "blocked_by": backend["blocked_by"],
        "query": backend["query"],
    })
}

/// The row of a long transaction that no router has reported. A standalone one says nothing while its pool has room.
fn unreported_row(backend: &Value) -> Value {
    json!({
        "router": null,
        "database": backend["datname"],
        "role_name": backend["usename"],
        "client": backend["client"],
        "application_name": backend["application_name"],
        "state": backend["state"],
        "seconds": backend["seconds"],
        "pinned": null,
        "node_name": backend["node_name"],
        "backend_pid": backend["pid"],
        "blocked_by": backend["blocked_by"],
        "query": backend["query"],
    })
}

/// Returns whether every member with data has answered.
pub(crate) fn run(parameters: &Conninfo, json: bool) -> Result<bool> {
    let session = Session::open(parameters)?.with_current_members();
    let (login, nodes) = (&session.login, &session.nodes);
    let answers = std::thread::scope(|scope| {
        let members = nodes.iter().filter(|node| !node.is_witness);
        let asked = members.map(|node| {
            (
                &node.name,
                scope.spawn(|| read(&login.connect(node)?, &node.name)),
            )
        });
        Vec::from_iter(
            Vec::from_iter(asked)
                .into_iter()
                .map(|(name, thread)| (name, thread.join())),
        )
    });
    let (mut clients, mut backends, mut is_complete) = (Vec::new(), Vec::new(), true);
    for (name, answer) in answers {
        match answer.unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Ok((more_clients, more_backends)) => {
                clients.extend(more_clients);
                backends.extend(more_backends);
            }
            Err(error) => {
                output::step(&format!(
                    "The clients of \"{name}\" are missing: {}",
                    error.message
                ));
                is_complete = false;
            }
        }
    }
    let mut rows = Vec::from_iter(clients.iter().map(|client| row(client, &backends)));
    for backend in backends.iter().filter(|backend| backend["is_long"] == true) {
        let is_its =
            |row: &Value| row["backend_pid"] == backend["pid"] && row["node_name"] == backend["node_name"];
        if !rows.iter().any(is_its) {
            rows.push(unreported_row(backend));
        }
    }
    let order = |row: &Value| {
        (
            row["state"] == "waiting",
            -row["seconds"].as_f64().unwrap_or(f64::MAX) as i64,
        )
    };
    rows.sort_by_key(order);
    for row in rows.iter_mut().filter(|_| !json) {
        row["query"] = String::from_iter(text(&row["query"]).chars().take(60)).into();
    }
    let columns = [
        ("router", "Router"),
        ("database", "Database"),
        ("role_name", "Role"),
        ("client", "Client"),
        ("application_name", "Application"),
        ("state", "State"),
        ("seconds", "Seconds"),
        ("pinned", "Pinned by"),
        ("node_name", "Node"),
        ("backend_pid", "PID"),
        ("blocked_by", "Blocked by"),
        ("query", "Query"),
    ];
    output::print_rows(
        &rows,
        json,
        &columns,
        "No router reports a client that waits or holds a backend, and no transaction is older than a second.",
    );
    Ok(is_complete)
}
