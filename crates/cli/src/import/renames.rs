//! Renames of roles, by `--rename-role`. The roles' own description is data, and is renamed here. A schema is text, so
//! the [model](super::model) renames its roles instead. [Other texts](super::role_names) are obstacles.

use std::str::FromStr;

use pg_ha_join::roles::Access;
use pg_ha_join::shared_objects::Kind;
use pg_ha_model::sql::quote_literal;
use serde::{Deserialize, Serialize};

use super::record::Choices;
use super::{access, sql};
use crate::cluster::connection::Connection;
use crate::cluster::roles;
use crate::terminal::error::{Error, Result};

/// The server would cut a longer name short.
const LONGEST_NAME: usize = 63;

/// The settings whose value is a role's name.
const ROLE_SETTINGS: [&str; 3] = ["role", "session_authorization", "pgaudit.role"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rename {
    pub(super) old: String,
    pub(super) new: String,
}

impl FromStr for Rename {
    type Err = &'static str;

    /// Only the old name can have an equals sign.
    fn from_str(text: &str) -> std::result::Result<Rename, Self::Err> {
        let (old, new) = text.rsplit_once('=').ok_or("it must have the form OLD=NEW")?;
        for name in [old, new] {
            if name.is_empty() || name.len() > LONGEST_NAME {
                return Err("a role's name has 1 to 63 bytes");
            }
            if name.starts_with("pg_") || ["public", "none"].contains(&name) {
                return Err("PostgreSQL reserves that name");
            }
        }
        Ok(Rename {
            old: old.to_owned(),
            new: new.to_owned(),
        })
    }
}

/// Fails unless each rename gives one role a name of its own, and no right with it.
pub(super) fn require_valid(there: &Connection, here: &Connection, choices: &Choices) -> Result<()> {
    let reserved = access::reserved_roles(here)?;
    for (place, Rename { old, new }) in choices.renames.iter().enumerate() {
        let reason = if !roles::exists(there, old)? {
            format!("The source has no role \"{old}\".")
        } else if roles::exists(there, new)? {
            format!("The source has a role \"{new}\" too.")
        } else if reserved.contains(new) {
            format!("Role \"{new}\" is privileged here.")
        } else if choices.renames[..place]
            .iter()
            .any(|other| other.old == *old || other.new == *new)
        {
            "Another --rename-role has one of these names.".to_owned()
        } else {
            continue;
        };
        return Err(Error::new(format!("cannot rename role \"{old}\" to \"{new}\"")).detail(reason));
    }
    Ok(())
}

/// Renames the roles in the settings of a model's functions.
pub(super) fn apply_to_functions(model: &Connection, choices: &Choices) -> Result<()> {
    let query = "SELECT format('ALTER ROUTINE %s SET %s = %L', p.oid::regprocedure, setting, \"new\") \
                   FROM pg_proc p, json_to_recordset($1) AS renames (\"old\" text, \"new\" text), json_array_elements_text($2) setting \
                  WHERE setting || '=' || \"old\" = ANY (proconfig)";
    let statements = model.column(query, &[&sql::json(&choices.renames), &sql::json(&ROLE_SETTINGS)])?;
    sql::execute_all(model, statements)
}

/// The expression for a column's value, if that is a role's name.
pub(super) fn renamed_value(column: &str, choices: &Choices) -> String {
    let cases = choices
        .renames
        .iter()
        .map(|Rename { old, new }| format!("WHEN {} THEN {} ", quote_literal(old), quote_literal(new)));
    format!("CASE {column} {}ELSE {column} END", cases.collect::<String>())
}

/// Gives the roles in the source's access the names that they have here.
pub(super) fn apply(access: &mut Access, choices: &Choices) {
    let mut names = Vec::from_iter(access.roles.iter_mut().map(|role| &mut role.name));
    for granted in &mut access.memberships {
        names.extend([&mut granted.role, &mut granted.member]);
        names.extend(&mut granted.grantor);
    }
    for object in &mut access.objects {
        names.extend((object.kind == Kind::Role).then_some(&mut object.name));
        names.extend(&mut object.owner);
        for granted in &mut object.privileges {
            names.extend(&mut granted.grantee);
            names.extend(&mut granted.grantor);
        }
    }
    for setting in &mut access.settings {
        names.extend(&mut setting.role);
        names.extend(
            ROLE_SETTINGS
                .contains(&&*setting.name)
                .then_some(&mut setting.value),
        );
    }
    for name in names {
        *name = choices.role_here(name).to_owned();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rename_has_two_names_that_a_role_can_have() {
        let rename: Rename = "a=b=c d".parse().unwrap();
        assert_eq!([rename.old, rename.new], ["a=b", "c d"]);
        let long = format!("a={}", "é".repeat(32));
        for text in [
            "",
            "a",
            "a=",
            "=b",
            "a=pg_x",
            "pg_monitor=a",
            "a=public",
            "a=none",
            &long,
        ] {
            assert!(text.parse::<Rename>().is_err(), "{text}");
        }
    }
}
