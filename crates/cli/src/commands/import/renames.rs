//! Renames of roles, by `--rename-role`. The roles' own description is data, and is renamed here. A schema is text, so
//! the [model](super::model) renames its roles instead.

use std::str::FromStr;

use pg_ha_join::roles::Access;
use pg_ha_join::shared_objects::Kind;
use serde::{Deserialize, Serialize};

use super::record::Choices;
use super::{access, sql};
use crate::cluster::connection::Connection;
use crate::cluster::roles;
use crate::terminal::error::{Error, Result};
use crate::terminal::report::Report;

/// The server would cut a longer name short.
const LONGEST_NAME: usize = 63;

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

/// Names what may refer to a renamed role by a text.
pub(super) fn note_old_names(there: &Connection, choices: &Choices, report: &Report) -> Result<()> {
    if choices.renames.is_empty() {
        return Ok(());
    }
    let query = "SELECT format('column %s.%I', attrelid::regclass, attname) FROM pg_attribute JOIN pg_class c ON c.oid = attrelid \
                  WHERE attrelid >= 16384 AND relkind = 'r' AND atttypid = ANY ('{regrole, regrole[], aclitem, aclitem[]}'::regtype[]) \
                 UNION ALL SELECT format('schema %I, which \"$user\" no longer finds', nspname) FROM pg_namespace WHERE nspname = ANY (\
                                  SELECT \"old\" FROM json_to_recordset($1) AS renames (\"old\" name)) \
                 UNION ALL SELECT DISTINCT format('function %s', oid::regprocedure) \
                             FROM pg_proc p, json_to_recordset($1) AS renames (\"old\" text) \
                            WHERE oid >= 16384 AND strpos(prosrc, quote_literal(\"old\")) > 0 \
                 UNION ALL SELECT DISTINCT format('policy %I on %I.%I', policyname, schemaname, tablename) \
                             FROM pg_policies, json_to_recordset($1) AS renames (\"old\" text) \
                            WHERE strpos(concat(qual, with_check), quote_literal(\"old\")) > 0";
    report.note(
        "These may name a renamed role, and keep the old name",
        &there.column(query, &[&sql::json(&choices.renames)])?,
        "Change them here after the cut-over.",
    );
    Ok(())
}

/// Gives the roles in the source's access the names that they have here.
pub(super) fn apply(access: &mut Access, choices: &Choices) {
    let mut names = vec![&mut access.owner];
    names.extend(access.roles.iter_mut().map(|role| &mut role.name));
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
            ["role", "session_authorization"]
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
