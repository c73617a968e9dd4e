//! What pg_ha keeps in the database and must not go back in time: the members, the nodes' roles and the catalog's version.

use std::path::Path;

use fs_err as fs;
use pg_ha_backup_policy::group_restore::{Database, Present, RECORDED_SETTINGS};
use pg_ha_backup_policy::restore_point::SHARDED_FILE;
use pg_ha_model::marker::ROTATING;
use pg_ha_model::sql::quote_literal;

use crate::error::{Context, Error, Result};
use crate::files::Temporary;
use crate::process;
use crate::recovery::server::Server;

const SEPARATE_SERVER: &str = "Choose a later target, or leave --group out to restore a server of its own. See \"Restoring\" in the manual.";

/// Takes the rows of `pg_authid` from the variable `roles`. A second role that a rotation had at the target can no longer log
/// in.
const ROLES: &str = r"
CREATE TEMP TABLE present AS
SELECT r.*, role -> 'parents' AS parents
  FROM jsonb_array_elements(:roles) role, jsonb_to_record(role) AS r (rolname name, rolsuper boolean, rolinherit boolean,
       rolcanlogin boolean, rolreplication boolean, rolbypassrls boolean, rolconnlimit integer, rolpassword text,
       rolvaliduntil timestamptz);
SELECT format('CREATE ROLE %I', rolname) FROM present WHERE rolname NOT IN (SELECT rolname FROM pg_authid) \gexec
SELECT format('ALTER ROLE %I %sSUPERUSER %sINHERIT %sLOGIN %sREPLICATION %sBYPASSRLS CONNECTION LIMIT %s PASSWORD %L', rolname,
              CASE WHEN NOT rolsuper THEN 'NO' END, CASE WHEN NOT rolinherit THEN 'NO' END,
              CASE WHEN NOT rolcanlogin THEN 'NO' END, CASE WHEN NOT rolreplication THEN 'NO' END,
              CASE WHEN NOT rolbypassrls THEN 'NO' END, rolconnlimit, rolpassword)
  FROM present \gexec
SELECT format('ALTER ROLE %I VALID UNTIL %L', rolname, coalesce(p.rolvaliduntil, 'infinity'))
  FROM present p JOIN pg_authid a USING (rolname) WHERE p.rolvaliduntil IS DISTINCT FROM a.rolvaliduntil \gexec
SELECT format('GRANT %I TO %I', a.rolname, p.rolname) FROM present p JOIN pg_authid a ON p.parents ? a.rolname \gexec
SELECT format('ALTER ROLE %I NOLOGIN PASSWORD NULL', a.rolname)
  FROM present p JOIN pg_authid a ON a.rolname = p.rolname || :rotating \gexec
";

/// The settings of the isolated server that writes the copy's first WAL. It must keep that WAL for the archive.
pub(super) fn settings(present: &Present) -> Vec<(&'static str, String)> {
    let recorded = RECORDED_SETTINGS.into_iter();
    let recorded = recorded.filter_map(|name| Some((name, present.settings.get(name)?.clone())));
    recorded.chain([("wal_keep_size", "256MB".to_owned())]).collect()
}

/// Fails unless the copy can go on as this group.
pub(super) fn require_same_group(server: &Server, copy: &Path, present: &Present) -> Result<()> {
    let identifier = server.query("template1", "SELECT system_identifier FROM pg_control_system()")?;
    if identifier != present.system_identifier {
        return Err(Error::new("the backup is of another cluster")
            .hint("Leave --from out to use the group's own backups."));
    }
    if copy.join(SHARDED_FILE).exists() {
        return Err(
            Error::new("the group was part of a sharded cluster at the target")
                .hint("See \"Backup and restore of a sharded cluster\" in the manual."),
        );
    }
    present
        .databases
        .iter()
        .try_for_each(|database| require_catalog(server, database))
}

fn require_catalog(server: &Server, database: &Database) -> Result<()> {
    const GROUPS: &str = "SELECT count(DISTINCT group_name) > 1 FROM ha.node_catalog WHERE kind <> 'former'";
    let name = &database.name;
    let sql = format!(
        "SELECT datname FROM pg_database WHERE oid = {}",
        quote_literal(&database.oid)
    );
    let has_extension = || server.query(name, "SELECT count(*) FROM pg_extension WHERE extname = 'pg_ha'");
    if server.query("template1", &sql)? != *name || has_extension()? != "1" {
        let message =
            format!("database \"{name}\" did not belong to the group at the target, or had another name");
        return Err(Error::new(message).hint(SEPARATE_SERVER));
    }
    if server.query(name, GROUPS)? == "t" {
        return Err(
            Error::new("the cluster had several writable groups at the target").hint(SEPARATE_SERVER),
        );
    }
    Ok(())
}

/// Gives the copy the present members, roles and version of the catalog. Can be repeated.
pub(super) fn write(server: &Server, present: &Present) -> Result<()> {
    let roles = ROLES
        .replace(":rotating", &quote_literal(ROTATING))
        .replace(":roles", &quote_literal(&present.roles));
    run_script(server, "template1", &roles).context(|| "could not update the nodes' role".to_owned())?;
    for database in &present.databases {
        let script = format!(
            "SELECT format('ALTER EXTENSION pg_ha UPDATE TO %L', {version}) \
               FROM pg_extension WHERE extname = 'pg_ha' AND extversion <> {version} \\gexec\n\
             DELETE FROM ha.node_catalog;\n\
             INSERT INTO ha.node_catalog SELECT * FROM jsonb_populate_recordset(NULL::ha.node_catalog, {nodes});\n",
            version = quote_literal(&database.version),
            nodes = quote_literal(&database.nodes),
        );
        run_script(server, &database.name, &script)
            .context(|| format!("could not update the members in database \"{}\"", database.name))?;
    }
    Ok(())
}

/// The script goes through a private file, since it has secrets. A prepared transaction would keep its locks for ever.
fn run_script(server: &Server, database: &str, script: &str) -> Result<()> {
    let private = Temporary::new()?;
    let path = private.path().join("script.sql");
    let settings = "SET lock_timeout = '5s'; SET log_min_error_statement = panic;\n";
    fs::write(&path, [settings, script].concat())?;
    let mut command = server.client("psql");
    command.env("PGDATABASE", database);
    command.args(["--no-psqlrc", "--quiet", "--single-transaction"]);
    command.args(["--set=ON_ERROR_STOP=1", "--set=VERBOSITY=terse", "--file"]);
    process::run(command.arg(path)).map(drop)
}
