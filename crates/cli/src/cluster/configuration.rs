//! The group's configuration as one document. The server plans the changes, and each is a call of its store's function.

pub(crate) mod file;

use std::path::Path;

use pg_ha_config::document::{Key, NO_SCHEDULE};
use pg_ha_config::plan::{Change, Item, Plan, Step, Wanted, location_key};
use pg_ha_model::auto_conf;

use super::connection::Connection;
use super::{access_rules, release};
use crate::host::directory;
use crate::terminal::error::{Context, Error, Result};

/// False for the catalog of `Release::PREVIOUS`, whose documents have only what the group stores.
pub(crate) fn has_complete_documents(connection: &Connection) -> Result<bool> {
    release::stored_catalog_has(connection, "config_step")
}

/// The TOML text with all that is in effect.
pub(crate) fn complete_document(connection: &Connection) -> Result<String> {
    if !has_complete_documents(connection)? {
        return document(connection);
    }
    Ok(connection
        .value("SELECT ha.config_in_effect()", &[])?
        .unwrap_or_default())
}

/// The TOML text of what the group stores.
pub(crate) fn document(connection: &Connection) -> Result<String> {
    release::require_catalog(connection)?;
    Ok(connection
        .value("SELECT ha.config_document()", &[])?
        .unwrap_or_default())
}

/// Gives a copy of a member's data directory the group's values, in place of those that were for that member alone.
pub(crate) fn drop_member_parameters(connection: &Connection, data_directory: &Path) -> Result<()> {
    if !has_complete_documents(connection)? {
        return Ok(());
    }
    let stored = file::parse(&document(connection)?)?;
    directory::edit_file(&data_directory.join("postgresql.auto.conf"), |text| {
        let is_copied = |item: &&Item| {
            matches!(item.key, Key::MemberParameter { .. })
                && auto_conf::value(text, item.key.name()) == item.value
        };
        let names = stored.items.iter().filter(is_copied).map(|item| item.key.name());
        let changes = names.map(|name| (name, stored.value_of(&Key::Parameter(name.to_owned()))));
        auto_conf::change(text, &Vec::from_iter(changes))
    })
}

/// Has the primary check everything.
pub(crate) fn plan(primary: &Connection, wanted: &Wanted) -> Result<Plan> {
    release::require_catalog(primary)?;
    if wanted.has_new_keys() && !has_complete_documents(primary)? {
        return Err(Error::new("the group does not know all keys yet")
            .detail("group.database, group.networks, and a member's host, port, witness and parameters need this release.")
            .hint("Upgrade all members, and run ALTER EXTENSION pg_ha UPDATE on the primary."));
    }
    let plan = primary.value(
        "SELECT ha.config_plan($1::jsonb)",
        &[&serde_json::json!(wanted).to_string()],
    )?;
    serde_json::from_str(&plan.unwrap_or_default())
        .context(|| "could not read the server's answer".to_owned())
}

fn change_backups(primary: &Connection, plan: &Plan) -> Result<()> {
    if plan
        .change_of(&location_key())
        .is_some_and(|change| change.to.is_none())
    {
        return primary.execute("SELECT ha.backup_disable()", &[]);
    }
    let value = |name: &str| plan.backup.get(name).map(String::as_str);
    let schedule = |name| Some(value(name).unwrap_or("unchanged")).filter(|it| *it != NO_SCHEDULE);
    let (driver, location, retention) = (&value("driver"), &value("location"), &value("retention"));
    let (backups, verifications) = (&schedule("schedule"), &schedule("verify_schedule"));
    // The catalog of Release::PREVIOUS has no such argument, and its plan no such change.
    match plan.change_of(&key_file_key()) {
        Some(change) => primary.execute(
            "SELECT ha.backup_configure($1, $2, $3, $4::interval, $5, $6)",
            &[driver, location, backups, retention, verifications, &change.to],
        ),
        None => primary.execute(
            "SELECT ha.backup_configure($1, $2, $3, $4::interval, $5)",
            &[driver, location, backups, retention, verifications],
        ),
    }
}

fn key_file_key() -> Key {
    Key::Backup("key_file".to_owned())
}

/// The key file of the group's backups.
pub(crate) fn key_file(connection: &Connection) -> Result<Option<String>> {
    let items = file::parse(&document(connection)?)?.items;
    Ok(items
        .into_iter()
        .find(|item| item.key == key_file_key())
        .and_then(|item| item.value))
}

fn take_step(primary: &Connection, step: &Step) -> Result<()> {
    primary.execute(
        "SELECT ha.config_step($1::jsonb)",
        &[&serde_json::json!(step).to_string()],
    )
}

/// Leaves the backups' options with the group, which begins them after its restart.
fn await_backups(primary: &Connection, plan: &Plan) -> Result<()> {
    let changes = plan
        .changes
        .iter()
        .filter(|change| matches!(change.key, Key::Backup(_)));
    let changed = changes.map(|change| (change.key.name().to_owned(), change.to.clone()));
    let given = plan
        .backup
        .iter()
        .map(|(name, value)| (name.clone(), Some(value.clone())));
    take_step(primary, &Step::AwaitBackups(given.chain(changed).collect()))
}

fn make(primary: &Connection, change: &Change) -> Result<()> {
    let made = match &change.key {
        Key::Group(name) => primary.execute("SELECT ha.config_set($1, $2)", &[name, &change.to]),
        Key::Parameter(name) => primary.execute("SELECT ha.parameter_set($1, $2)", &[name, &change.to]),
        // The plan has named the loss of a failover.
        Key::Member { member, option } => primary.execute(
            &release::with_consent(primary, "ha.node_set", "$1, $2, nullif($3, '')")?,
            &[member, option, &change.to],
        ),
        Key::MemberParameter { member, name } => {
            let (member, name, value) = (member.clone(), name.clone(), change.to.clone());
            take_step(primary, &Step::Set { member, name, value })
        }
        Key::Backup(_) => Ok(()),
    };
    made.map_err(|error| error.within(&change.key.to_string()))
}

/// Makes the changes. A parameter that is refused may depend on a later one, and so gets another turn.
fn make_all(primary: &Connection, mut changes: Vec<&Change>) -> Result<()> {
    loop {
        let mut refused = Vec::new();
        let mut refusal = Ok(());
        for &change in &changes {
            match make(primary, change) {
                Err(error) if matches!(change.key, Key::Parameter(_)) && error.sqlstate() == "22023" => {
                    refused.push(change);
                    refusal = Err(error);
                }
                result => result?,
            }
        }
        if refused.is_empty() || refused.len() == changes.len() {
            return refusal;
        }
        changes = refused;
    }
}

/// Carries a plan out. The backups come first, since only they can show whether their repository works. Pruning comes last,
/// when the group has the rules that replace the members' own.
pub(crate) fn carry_out(primary: &Connection, plan: &Plan) -> Result<()> {
    let changes_backups = plan
        .changes
        .iter()
        .any(|change| matches!(change.key, Key::Backup(_)));
    if changes_backups && !plan.backup_awaits_restart {
        change_backups(primary, plan)?;
    } else if changes_backups && has_complete_documents(primary)? {
        await_backups(primary, plan)?;
    }
    make_all(primary, plan.changes.iter().collect())?;
    if let Some(rules) = &plan.rules
        && !access_rules::replace(primary, rules.from.as_deref(), &rules.to)?
    {
        return Err(Error::new("the access rules were changed concurrently").hint("Run the command again."));
    }
    for (member, strays) in plan.strays.clone() {
        take_step(primary, &Step::Prune { member, strays })?;
    }
    Ok(())
}
