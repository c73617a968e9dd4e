//! The roles that a statement depends on and changes.
//!
//! Roles belong to the server, but each database has a DDL log and streams of its own. A statement must therefore follow
//! those of other databases that changed one of its roles. One that changes a role must also follow those that used it.

use super::text;
use pg_ha_model::slot_name::fingerprint;

/// Roles are tracked in so many classes. Two roles of one class only cause a needless wait.
pub const CLASSES: usize = 512;

/// Whether a statement with this tag changes roles, which all databases of the server share.
#[must_use]
pub fn is_role_statement(tag: &str) -> bool {
    tag.ends_with(" ROLE")
}

/// The classes of a statement's roles, in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoleClasses {
    /// The classes of the roles that it creates, alters, drops or grants.
    pub changed: Vec<usize>,
    /// Those too, and the ones that it names or runs as.
    pub used: Vec<usize>,
}

impl RoleClasses {
    /// `acting`: the current user and the session user. `inherited`: the roles that the current user is a member of.
    #[must_use]
    pub fn of(tag: &str, command: &str, acting: &[&str], inherited: &[String]) -> RoleClasses {
        let named = text::possible_roles(tag, command);
        let mut named: Vec<&str> = named.iter().map(String::as_str).collect();
        if named
            .iter()
            .any(|name| matches!(*name, "current_user" | "current_role" | "session_user"))
        {
            named.extend(acting);
        }
        let changed = classes(named.iter().copied().filter(|_| is_role_statement(tag)));
        let others = acting.iter().copied().chain(inherited.iter().map(String::as_str));
        let used = classes(named.into_iter().chain(others));
        RoleClasses { changed, used }
    }
}

fn classes<'n>(names: impl Iterator<Item = &'n str>) -> Vec<usize> {
    let mut classes: Vec<usize> = names
        .map(|name| (fingerprint(name) % CLASSES as u64) as usize)
        .collect();
    classes.sort_unstable();
    classes.dedup();
    classes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether `later` must wait for `earlier`. Each is a role, a tag and a statement.
    fn depends(earlier: [&str; 3], later: [&str; 3]) -> bool {
        let [earlier, later] = [earlier, later].map(|[role, tag, command]| {
            let inherited = Vec::from_iter((role == "alice").then(|| "owners".to_owned()));
            RoleClasses::of(tag, command, &[role], &inherited)
        });
        let meet = |one: &[usize], other: &[usize]| one.iter().any(|class| other.contains(class));
        meet(&earlier.changed, &later.used) || meet(&earlier.used, &later.changed)
    }

    #[test]
    fn statements_wait_only_for_those_about_their_roles() {
        let create = ["postgres", "CREATE ROLE", "CREATE USER web PASSWORD '***'"];
        let grant = ["postgres", "GRANT", "GRANT SELECT ON t TO Web"];
        let table = ["alice", "CREATE TABLE", "CREATE TABLE web (a int)"];
        assert!(depends(create, grant));
        assert!(depends(
            grant,
            ["postgres", "ALTER ROLE", "ALTER ROLE web RENAME TO www"]
        ));
        assert!(depends(
            table,
            ["postgres", "REVOKE ROLE", "REVOKE owners FROM developers"]
        ));
        assert!(depends(
            ["web", "ALTER ROLE", "ALTER ROLE CURRENT_USER PASSWORD '***'"],
            grant
        ));
        assert!(!depends(create, table));
        assert!(!depends(grant, grant));
        assert!(!depends(create, ["postgres", "CREATE ROLE", "CREATE ROLE other"]));
    }
}
