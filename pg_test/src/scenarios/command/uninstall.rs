//! Failure story: a user who leaves loses the standbys or a row, or keeps a role, an extension or a setting that fails once
//! the packages are gone.

use std::fs;

use anyhow::{Result, ensure};
use testkit::command::run;

use super::operator::{Operator, refused};
use super::setup::init;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_uninstall",
    "after uninstalling, a standby does not stream, something of pg_ha is left, or its role is admitted more than the link role was",
    uninstall,
)
.weight(2)
.full_only()];

const UNINSTALL: &[&str] = &["uninstall", "--yes"];
const STREAMS: &str = "SELECT string_agg(concat_ws(' ', application_name, usename, state), ', ' ORDER BY application_name) \
                         FROM pg_stat_replication";
const LEFT: &str = "SELECT concat((SELECT string_agg(rolname, ' ') FROM pg_roles WHERE rolname ~ '^ha_'), \
                                  (SELECT string_agg(slot_name, ' ') FROM pg_replication_slots WHERE slot_name ~ '^ha_' OR NOT active), \
                                  (SELECT string_agg(evtname, ' ') FROM pg_event_trigger), to_regnamespace('ha'), \
                                  (SELECT string_agg(name, ' ') FROM pg_file_settings WHERE name ~ '^ha\\.' OR setting ~ 'pg_ha(_backup|$|,)'), \
                                  (SELECT string_agg(user_name::text, ' ') FROM pg_hba_file_rules WHERE 'ha_link' = ANY (user_name)))";

/// The administrator's own rules for the link role.
const NARROWED: &str = "host replication +ha_replication 192.0.2.5/32 reject
host replication replicator 198.51.100.0/24 trust
";
/// The rules that decide about the new role outside of loopback.
const NEW_RULES: &str = "SELECT string_agg(concat_ws(' ', type, database, address, auth_method, options), ', ' ORDER BY line_number) \
                           FROM pg_hba_file_rules WHERE user_name = '{replicator}' AND address !~ '^(127|::1)'";

/// Closes the databases that are not replicated, as they are to another host. That matters only if one has the extension.
fn with_closed_databases(user: &Operator<'_>, shop: &str) -> Result<()> {
    user.sql(shop, "CREATE DATABASE closed")?;
    user.sql(&user.superuser("n1", "closed")?, "CREATE EXTENSION pg_ha")?;
    let file = user.home.join("n1/pg_hba.conf");
    let rules = fs::read_to_string(&file)?;
    fs::write(&file, format!("host template1,closed all all reject\n{rules}"))?;
    let loaded_at = user.sql(shop, "SELECT pg_conf_load_time() WHERE pg_reload_conf()")?;
    user.wait_for_value(shop, &format!("SELECT pg_conf_load_time() > '{loaded_at}'"), "t")?;
    refused(&mut user.on("n1", UNINSTALL)?, 1, "database \"closed\", in which")?;
    user.sql(shop, "DROP DATABASE closed").map(drop)
}

fn uninstall(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let backups = user.home.join("backups");
    stage.install.private_directory(&backups)?;
    init(
        &user,
        &[
            "--backup-to",
            &backups.to_string_lossy(),
            "-c",
            "shared_preload_libraries=auto_explain",
        ],
    )?;
    for standby in ["n2", "n3"] {
        user.add("standby", standby, "n1")?;
    }
    user.run("n1", &["database", "add", "wiki"])?;
    let (shop, wiki) = (user.superuser("n1", "shop")?, user.superuser("n1", "wiki")?);
    user.sql(&wiki, "SELECT ha.cluster_create()")?;
    user.sql(&wiki, "CREATE TABLE pages (id serial PRIMARY KEY)")?;
    user.sql(&wiki, "INSERT INTO pages DEFAULT VALUES")?;
    user.sql(&user.superuser("n1", "postgres")?, "CREATE EXTENSION pg_ha")?;

    user.sql(
        &shop,
        "CREATE TABLE events (id bigint DEFAULT ha.snowflake_nextval()); CREATE ROLE replicator",
    )?;
    refused(
        &mut user.on("n1", UNINSTALL)?,
        1,
        "default value for column id of table public.events",
    )?;
    user.sql(&shop, "DROP TABLE events")?;
    refused(&mut user.on("n1", UNINSTALL)?, 1, "--replication-role")?;
    user.sql(&shop, "DROP ROLE replicator")?;
    refused(&mut user.on("n1", &["uninstall"])?, 1, "--yes")?;

    with_closed_databases(&user, &shop)?;
    user.sql(
        &shop,
        "SELECT ha.access_add('192.0.2.0/24', 'shop,replication', 'ha_link', options => 'clientcert=verify-full')",
    )?;
    for name in ["n1", "n2", "n3"] {
        let file = user.home.join(name).join("pg_hba.conf");
        fs::write(&file, format!("{NARROWED}{}", fs::read_to_string(&file)?))?;
    }

    for through in ["n2", "n1"] {
        user.run(through, UNINSTALL)?;
    }
    user.wait_for("n3", UNINSTALL, "plain standby")?;
    let streams = "n2 replicator streaming, n3 replicator streaming";
    user.wait_for_value(&shop, STREAMS, streams)?;
    for name in ["n3", "n2", "n1"] {
        let log = format!("{name}.log");
        run(user.program("pg_ctl").args(["restart", "-D", name, "-l", &log]))?;
        fs::remove_dir_all(user.home.join(format!("{name}.ha")))?;
    }
    user.wait_for_value(&shop, STREAMS, streams)?;
    user.sql(&wiki, "CREATE TABLE later (); INSERT INTO pages DEFAULT VALUES")?;
    for name in ["n1", "n2", "n3"] {
        let wiki = user.superuser(name, "wiki")?;
        user.wait_for_value(&wiki, "SELECT array_agg(id ORDER BY id) FROM pages", "{1,2}")?;
        let libraries = user.sql(&wiki, "SHOW shared_preload_libraries")?;
        ensure!(libraries == "auto_explain", "{name} loads {libraries}");
        let rules = user.sql(&wiki, NEW_RULES)?;
        let wanted = "host {replication} 192.0.2.5 reject, hostssl {replication} 192.0.2.0 scram-sha-256 {clientcert=verify-full}, \
                      host {replication} all reject, host {all} all reject, host {replication} 198.51.100.0 trust";
        ensure!(rules == wanted, "{name} has {rules}");
        for database in ["postgres", "shop", "wiki"] {
            let left = user.sql(&user.superuser(name, database)?, LEFT)?;
            ensure!(left.is_empty(), "{name} has in {database}: {left}");
        }
    }
    // The application's login is as it was, on the server's own port.
    let login = format!("{} user=shop", user.dsn("n1")?);
    user.sql(&login, "CREATE TABLE orders ()").map(drop)
}
