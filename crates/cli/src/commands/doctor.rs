//! `pg_ha doctor`: the checks of the connected member, and in a sharded cluster those of every group's primary.

use pg_ha_model::Conninfo;
use pg_ha_model::access::BINDING_CHECK;
use serde_json::{Value, json};

use crate::cluster::connection::Connection;
use crate::cluster::release;
use crate::cluster::session::{self, Session};
use crate::cluster::shard_directory;
use crate::cluster::status::render;
use crate::terminal::error::Result;

/// Prints the checks. Returns whether all passed.
pub(crate) fn run(parameters: &Conninfo, all: bool, json: bool) -> Result<bool> {
    // This must work on a server that is no node yet.
    let mut parameters = parameters.clone();
    let connection = session::connect_to_extension(&mut parameters)?;
    // Any other failure is for the checks to explain.
    if let Err(error) = release::exchange_versions(&connection)
        && error.message.contains(pg_ha_model::marker::TOO_OLD)
    {
        return Err(error);
    }
    let mut rows = checks(&connection)?;
    let has_role = |role: &str| {
        let sql = "SELECT FROM ha.status WHERE is_local AND role = $1";
        connection.exists(sql, &[&role]).unwrap_or(false)
    };
    let is_standby = has_role("standby");
    if (is_standby || has_role("primary"))
        && shard_directory::read(&connection).is_ok_and(|groups| !groups.is_empty())
    {
        add_other_groups(&Session::on(connection, parameters)?, &mut rows);
    }
    let (total, failed) = (rows.len(), rows.iter().filter(|row| row["ok"] != true).count());
    rows.retain(|row| all || row["ok"] != true || !json && is_note(row));
    if json {
        say!("{:#}", Value::from(rows));
        return Ok(failed == 0);
    }
    if !rows.is_empty() {
        say!("{}\n", render::findings(&rows, None));
    }
    match failed {
        0 => say!("All {total} checks passed."),
        _ => say!("{failed} of {total} checks failed."),
    }
    if is_standby {
        say!(
            "This is a standby. Only the primary checks replication and failover; \
             \"pg_ha status\" includes its findings."
        );
    }
    Ok(failed == 0)
}

/// Whether a check has passed, and yet has found something that the administrator should know.
fn is_note(row: &Value) -> bool {
    row["check_name"] == "commit outcomes" && row["found"] != row["wanted"]
        || row["check_name"] == BINDING_CHECK
        || row["found"] == pg_ha_model::marker::UNCHECKED
}

fn checks(connection: &Connection) -> Result<Vec<Value>> {
    connection.cancelable(|connection| connection.objects("SELECT * FROM ha.doctor()", &[]))
}

/// Adds the checks of the other groups' primaries. Every row then names its group.
fn add_other_groups(session: &Session, rows: &mut Vec<Value>) {
    rows.iter_mut()
        .for_each(|row| row["group_name"] = json!(session.group));
    for group in session.groups().into_iter().skip(1) {
        let primary = session.move_to_group(group).and_then(Session::into_primary);
        let mut more = primary.and_then(|primary| checks(&primary.connection)).unwrap_or_else(|error| {
            vec![json!({"check_name": "primary", "ok": false, "found": format!("could not be asked: {}", error.message),
                        "wanted": null, "hint": error.hint})]
        });
        more.iter_mut().for_each(|row| row["group_name"] = json!(group));
        rows.extend(more);
    }
}
