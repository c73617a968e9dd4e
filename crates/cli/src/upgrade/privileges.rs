//! The check that each role may do the same in both groups. From PostgreSQL 16 on, equal attributes can give other rights.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::sql::quote_identifier;

use super::group::Group;
use super::problem::{Check, Problem};
use crate::terminal::error::Result;

/// The first version in which CREATEROLE needs the admin option.
const ADMIN_OPTION_SINCE: u32 = 16;

/// Each role with what it has and may do.
fn rights(group: &Group) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for row in group.primary.query(include_str!("rights.sql"), &[])?.iter() {
        let (name, value) = (row.text("setting"), row.text("fact"));
        let fact = match name {
            "" => value.to_owned(),
            _ => format!("has {name} = {}", pg_ha_model::parameter::masked(name, value)),
        };
        all.entry(row.text("role").to_owned()).or_default().insert(fact);
    }
    Ok(all)
}

pub(super) fn compare(from: &Group, to: &Group) -> Result<Vec<Problem>> {
    let (ours, theirs) = (rights(from)?, rights(to)?);
    let mut differences = Vec::new();
    // A server may have roles for its other databases.
    for (role, here, there) in ours
        .iter()
        .filter_map(|(role, here)| Some((role, here, theirs.get(role)?)))
    {
        for (group, has, lacks) in [(from, here, there), (to, there, here)] {
            differences.extend(
                has.difference(lacks)
                    .map(|fact| format!("{role} {fact} only in group \"{}\"", group.name)),
            );
        }
    }
    let advice = "Alter or grant them again. From PostgreSQL 16 on, ALTER ROLE ... INHERIT leaves existing memberships alone.";
    let mut problems = Vec::from_iter(Check::Privileges.problem_with("Roles differ", &differences, advice));
    let mut lost = managed(from, from.major)?;
    let kept = managed(to, to.major)?;
    lost.retain(|pair| !kept.contains(pair) && pair.iter().all(|role| theirs.contains_key(role)));
    problems.extend(of_managers(from, &lost, to.major)?);
    Ok(problems)
}

/// What [`compare`] will find once a group of this version has joined.
pub(super) fn foresee(old: &Group, major: u32) -> Result<Vec<Problem>> {
    of_managers(old, &(&managed(old, old.major)? - &managed(old, major)?), major)
}

/// Each role with CREATEROLE and each role that it may alter, by the rules of a version. Left out are those for which no
/// grant could keep that right, since memberships cannot form a cycle.
fn managed(group: &Group, major: u32) -> Result<BTreeSet<[String; 2]>> {
    let sql = "SELECT m.rolname AS manager, r.rolname AS role FROM pg_roles m, pg_roles r \
                WHERE m.rolcreaterole AND NOT m.rolsuper AND r.oid >= 16384 AND r.rolname <> 'ha_replication' \
                  AND NOT (r.rolsuper OR r.rolreplication OR r.rolcreaterole OR pg_has_role(r.oid, m.oid, 'MEMBER')) \
                  AND ($1::boolean OR pg_has_role(m.oid, r.oid, 'MEMBER WITH ADMIN OPTION'))";
    let rows = group
        .primary
        .query(sql, &[&(major < ADMIN_OPTION_SINCE).to_string()])?;
    Ok(rows
        .iter()
        .map(|row| ["manager", "role"].map(|column| row.text(column).to_owned()))
        .collect())
}

fn of_managers(old: &Group, lost: &BTreeSet<[String; 2]>, major: u32) -> Result<Vec<Problem>> {
    let mut by_manager: BTreeMap<&String, Vec<String>> = BTreeMap::new();
    for [manager, role] in lost.iter().filter(|_| major >= ADMIN_OPTION_SINCE) {
        by_manager.entry(manager).or_default().push(role.clone());
    }
    let mut problems = Vec::new();
    for (manager, roles) in by_manager {
        let sql = "SELECT pg_get_userbyid(roleid) FROM pg_auth_members WHERE pg_get_userbyid(member) = $1";
        let own = old.list(sql, &[manager])?;
        let mut advice = "If it should, run on the new primary: SET ha.replicate_ddl = off;".to_owned();
        // A membership that exists must keep its other options.
        for (is_member, options) in [(true, ""), (false, ", INHERIT FALSE, SET FALSE")] {
            let names = roles.iter().filter(|role| own.contains(role) == is_member);
            let names = names
                .map(|role| quote_identifier(role))
                .collect::<Vec<_>>()
                .join(", ");
            if !names.is_empty() {
                advice.extend([
                    " GRANT ",
                    &names,
                    " TO ",
                    &quote_identifier(manager),
                    " WITH ADMIN TRUE",
                    options,
                    ";",
                ]);
            }
        }
        let what =
            format!("On PostgreSQL {major}, CREATEROLE does not let \"{manager}\" alter, grant or drop");
        problems.extend(Check::Privileges.problem_with(&what, &roles, &advice));
    }
    Ok(problems)
}
