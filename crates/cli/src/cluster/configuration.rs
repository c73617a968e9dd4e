//! The group's configuration as one document. The server plans the changes, and each is a call of its store's function.

pub(crate) mod file;

use pg_ha_config::document::{Key, NO_SCHEDULE};
use pg_ha_config::plan::{Change, Plan, Wanted, location_key};

use super::connection::Connection;
use super::{access_rules, release};
use crate::terminal::error::{Context, Error, Result};

/// The TOML text.
pub(crate) fn document(connection: &Connection) -> Result<String> {
    release::require_catalog(connection)?;
    Ok(connection
        .value("SELECT ha.config_document()", &[])?
        .unwrap_or_default())
}

/// Has the primary check everything.
pub(crate) fn plan(primary: &Connection, wanted: &Wanted) -> Result<Plan> {
    release::require_catalog(primary)?;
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

fn make(primary: &Connection, change: &Change) -> Result<()> {
    let made = match &change.key {
        Key::Group(name) => primary.execute("SELECT ha.config_set($1, $2)", &[name, &change.to]),
        Key::Parameter(name) => primary.execute("SELECT ha.parameter_set($1, $2)", &[name, &change.to]),
        Key::Member { member, option } => primary.execute(
            "SELECT ha.node_set($1, $2, nullif($3, ''))",
            &[member, option, &change.to],
        ),
        Key::Backup(_) | Key::MemberParameter { .. } => Ok(()),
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

/// Carries a plan out, except for backups that wait for a restart. They come first, since only they can show whether their
/// repository works.
pub(crate) fn carry_out(primary: &Connection, plan: &Plan) -> Result<()> {
    let changes_backups = plan
        .changes
        .iter()
        .any(|change| matches!(change.key, Key::Backup(_)));
    if changes_backups && !plan.backup_awaits_restart {
        change_backups(primary, plan)?;
    }
    make_all(primary, plan.changes.iter().collect())?;
    if let Some(rules) = &plan.rules
        && !access_rules::replace(primary, rules.from.as_deref(), &rules.to)?
    {
        return Err(Error::new("the access rules were changed concurrently").hint("Run the command again."));
    }
    Ok(())
}
