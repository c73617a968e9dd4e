//! Renames of roles, by `--rename-role`. The roles' own description is data, and is renamed here. A schema is text, so
//! the [model](crate::import::copy::model) renames its roles instead. [Other texts](crate::import::checks::role_names) are obstacles.

use pg_ha_join::roles::Access;
use pg_ha_join::shared_objects::Kind;
use pg_ha_model::sql::quote_literal;

use crate::cluster::connection::Connection;
use crate::import::record::{Choices, Rename};
use crate::import::sql;
use crate::terminal::error::Result;

/// The settings whose value is a role's name.
const ROLE_SETTINGS: [&str; 3] = ["role", "session_authorization", "pgaudit.role"];

/// Renames the roles in the settings of a model's functions.
pub(crate) fn apply_to_functions(model: &Connection, choices: &Choices) -> Result<()> {
    let query = "SELECT format('ALTER ROUTINE %s SET %s = %L', p.oid::regprocedure, setting, \"new\") \
                   FROM pg_proc p, json_to_recordset($1) AS renames (\"old\" text, \"new\" text), json_array_elements_text($2) setting \
                  WHERE setting || '=' || \"old\" = ANY (proconfig)";
    let statements = model.column(query, &[&sql::json(&choices.renames), &sql::json(&ROLE_SETTINGS)])?;
    sql::execute_all(model, statements)
}

/// The expression for a column's value, if that is a role's name.
pub(crate) fn renamed_value(column: &str, choices: &Choices) -> String {
    let cases = choices
        .renames
        .iter()
        .map(|Rename { old, new }| format!("WHEN {} THEN {} ", quote_literal(old), quote_literal(new)));
    format!("CASE {column} {}ELSE {column} END", cases.collect::<String>())
}

/// Gives the roles in the source's access the names that they have here.
pub(crate) fn apply(access: &mut Access, choices: &Choices) {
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
