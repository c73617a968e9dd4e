//! Roles, their memberships and settings: the statements that give them to a new node, and take them back.

use pg_ha_model::sql::{quote_identifier, quote_literal};
use serde::{Deserialize, Serialize};

use crate::shared_objects::{self, SharedObject};

/// Who may use a database, and how. pg_dump leaves all of this out.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub database: String,
    /// Without the predefined ones.
    pub roles: Vec<Role>,
    #[serde(rename = "memberships_by_grantor")]
    pub memberships: Vec<Membership>,
    pub settings: Vec<Setting>,
    pub objects: Vec<SharedObject>,
    pub connection_limit: Option<i32>,
    pub server_version: u32,
}

#[derive(Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    pub name: String,
    /// In the order of [`ATTRIBUTES`].
    pub attributes: [bool; 7],
    pub connection_limit: i32,
    pub valid_until: Option<String>,
    /// The stored form of its password.
    pub verifier: Option<String>,
}

impl std::fmt::Debug for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Role({})", self.name)
    }
}

pub const ATTRIBUTES: [&str; 7] = [
    "SUPERUSER",
    "INHERIT",
    "CREATEROLE",
    "CREATEDB",
    "LOGIN",
    "REPLICATION",
    "BYPASSRLS",
];

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub role: String,
    pub member: String,
    pub admin: bool,
    /// These two exist from PostgreSQL 16 on.
    pub inherit: Option<bool>,
    pub set: Option<bool>,
    /// `None` is the bootstrap superuser, or a role that was dropped.
    #[serde(default)]
    pub grantor: Option<String>,
}

/// A row's element of `pg_db_role_setting`.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// `None` is every role.
    pub role: Option<String>,
    pub in_database: bool,
    pub name: String,
    pub value: String,
}

/// A statement, and the statements that undo it. Undo changes in the reverse order.
#[derive(Clone, PartialEq, Eq)]
pub struct Change {
    pub statement: String,
    pub undo: Option<String>,
    /// The role that must run the statement, quoted, if it is not the superuser.
    pub grantor: Option<String>,
}

impl Change {
    pub(crate) fn new(statement: String, undo: String) -> Change {
        Change {
            statement,
            undo: Some(undo),
            grantor: None,
        }
    }
}

/// Orders grants so that each follows those that entitle its grantor. `may_follow` says whether one can be made after the
/// earlier ones. Each comes with that answer, which is false for those that no order allows.
pub(crate) fn in_grant_order<T>(
    mut waiting: Vec<&T>,
    may_follow: impl Fn(&T, &[(&T, bool)]) -> bool,
) -> Vec<(&T, bool)> {
    let mut ordered = Vec::new();
    while !waiting.is_empty() {
        let next = waiting.iter().position(|grant| may_follow(grant, &ordered));
        ordered.push((waiting.remove(next.unwrap_or(0)), next.is_some()));
    }
    ordered
}

/// The changes that give `here` what the source has. Roles, memberships and settings that exist here stay as they are.
pub fn changes(source: &Access, here: &Access) -> Vec<Change> {
    let is_new = |role: &&Role| !here.roles.iter().any(|known| known.name == role.name);
    let create = |role: &Role| {
        let name = quote_identifier(&role.name);
        let undo =
            format!("REASSIGN OWNED BY {name} TO CURRENT_USER; DROP OWNED BY {name}; DROP ROLE {name}");
        Change::new(create_role(role), undo)
    };
    let mut changes: Vec<Change> = source.roles.iter().filter(is_new).map(create).collect();
    changes.extend(memberships(source, here));
    changes.extend(shared_objects::changes(source, here));
    changes.extend(settings(source, here));
    changes
}

fn memberships(source: &Access, here: &Access) -> Vec<Change> {
    let existing = || here.memberships.iter();
    let is_new = |granted: &&Membership| {
        !existing().any(|known| known.role == granted.role && known.member == granted.member)
    };
    // From PostgreSQL 16 on, a grantor must have the admin option itself.
    let may_follow = |granted: &Membership, earlier: &[(&Membership, bool)]| {
        let entitles = |known: &Membership| {
            known.admin && known.role == granted.role && Some(&known.member) == granted.grantor.as_ref()
        };
        here.server_version < 160_000
            || granted.grantor.is_none()
            || existing()
                .chain(earlier.iter().map(|(known, _)| *known))
                .any(entitles)
    };
    let grant = |(granted, keeps_grantor): (&Membership, bool)| {
        let (role, member) = (quote_identifier(&granted.role), quote_identifier(&granted.member));
        let options = match (granted.inherit, granted.set) {
            (Some(inherit), Some(set)) => {
                format!(" WITH ADMIN {}, INHERIT {inherit}, SET {set}", granted.admin)
            }
            _ if granted.admin => " WITH ADMIN OPTION".to_owned(),
            _ => String::new(),
        };
        let grantor = granted.grantor.as_deref().filter(|_| keeps_grantor);
        let by = grantor.map_or(String::new(), |grantor| {
            format!(" GRANTED BY {}", quote_identifier(grantor))
        });
        Change::new(
            format!("GRANT {role} TO {member}{options}{by}"),
            format!("REVOKE {role} FROM {member}{by}"),
        )
    };
    let ordered = in_grant_order(source.memberships.iter().filter(is_new).collect(), may_follow);
    ordered.into_iter().map(grant).collect()
}

fn settings(source: &Access, here: &Access) -> Vec<Change> {
    let (mut changes, database) = (Vec::new(), quote_identifier(&here.database));
    if let (Some(wanted), Some(present)) = (source.connection_limit, here.connection_limit)
        && wanted != present
    {
        let limit = |limit: i32| format!("ALTER DATABASE {database} CONNECTION LIMIT {limit}");
        changes.push(Change::new(limit(wanted), limit(present)));
    }
    for setting in &source.settings {
        let is_same = |known: &Setting| {
            known.role == setting.role
                && known.in_database == setting.in_database
                && known.name == setting.name
        };
        if !here.settings.iter().any(is_same) {
            let role = setting.role.as_deref().map_or("ALL".to_owned(), quote_identifier);
            let scope = if setting.in_database {
                format!(" IN DATABASE {database}")
            } else {
                String::new()
            };
            let name = quote_identifier(&setting.name);
            changes.push(Change::new(
                format!(
                    "ALTER ROLE {role}{scope} SET {name} TO {}",
                    setting_value(setting)
                ),
                format!("ALTER ROLE {role}{scope} RESET {name}"),
            ));
        }
    }
    changes
}

fn create_role(role: &Role) -> String {
    let mut statement = format!("CREATE ROLE {}", quote_identifier(&role.name));
    for (attribute, has) in ATTRIBUTES.iter().zip(role.attributes) {
        statement += &format!(" {}{attribute}", if has { "" } else { "NO" });
    }
    statement += &format!(" CONNECTION LIMIT {}", role.connection_limit);
    for (clause, value) in [("VALID UNTIL", &role.valid_until), ("PASSWORD", &role.verifier)] {
        if let Some(value) = value {
            statement += &format!(" {clause} {}", quote_literal(value));
        }
    }
    statement
}

/// The server quotes each element of these settings itself, so their stored text must be split again.
const QUOTED_LISTS: [&str; 4] = [
    "search_path",
    "temp_tablespaces",
    "local_preload_libraries",
    "session_preload_libraries",
];

fn setting_value(setting: &Setting) -> String {
    if !QUOTED_LISTS.contains(&setting.name.as_str()) {
        return quote_literal(&setting.value);
    }
    let (mut elements, mut element, mut quoted) = (Vec::new(), String::new(), false);
    let mut characters = setting.value.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if quoted && characters.next_if_eq(&'"').is_some() => element.push('"'),
            '"' => quoted = !quoted,
            ',' if !quoted => elements.push(quote_literal(&std::mem::take(&mut element))),
            _ if !quoted && character.is_ascii_whitespace() => {}
            _ => element.push(character),
        }
    }
    elements.push(quote_literal(&element));
    elements.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statements(source: &Access, here: &Access) -> Vec<String> {
        changes(source, here)
            .into_iter()
            .map(|change| change.statement)
            .collect()
    }

    fn path(value: &str) -> Setting {
        Setting {
            name: "search_path".to_owned(),
            value: value.to_owned(),
            ..Setting::default()
        }
    }

    #[test]
    fn creates_missing_roles_and_leaves_existing_ones() {
        let role = |name: &str| Role {
            name: name.to_owned(),
            verifier: Some("md5'\\".to_owned()),
            ..Role::default()
        };
        let source = Access {
            roles: vec![role("old"), role("a\"; --")],
            ..Access::default()
        };
        let here = Access {
            roles: vec![role("old")],
            ..Access::default()
        };
        let expected = "CREATE ROLE \"a\"\"; --\" NOSUPERUSER NOINHERIT NOCREATEROLE NOCREATEDB NOLOGIN NOREPLICATION \
                        NOBYPASSRLS CONNECTION LIMIT 0 PASSWORD E'md5''\\\\'";
        assert_eq!(statements(&source, &here), [expected]);
        assert!(
            changes(&source, &here)
                .iter()
                .all(|change| !change.undo.as_ref().unwrap().contains("md5"))
        );
        assert!(statements(&source, &source).is_empty());
    }

    #[test]
    fn a_grantor_gets_its_admin_option_first() {
        let granted = |member: &str, grantor: Option<&str>, admin| Membership {
            role: "r".to_owned(),
            member: member.to_owned(),
            grantor: grantor.map(str::to_owned),
            admin,
            ..Membership::default()
        };
        let source = Access {
            memberships: vec![
                granted("a", Some("former"), false),
                granted("b", Some("c"), false),
                granted("c", None, true),
            ],
            ..Access::default()
        };
        let on = |server_version| {
            let here = Access {
                server_version,
                ..Access::default()
            };
            statements(&source, &here).join("; ").replace('"', "")
        };
        assert_eq!(
            on(150_000),
            "GRANT r TO a GRANTED BY former; GRANT r TO b GRANTED BY c; GRANT r TO c WITH ADMIN OPTION"
        );
        assert_eq!(
            on(160_000),
            "GRANT r TO c WITH ADMIN OPTION; GRANT r TO b GRANTED BY c; GRANT r TO a"
        );
    }

    #[test]
    fn a_membership_gains_no_option() {
        let granted = Membership {
            admin: true,
            inherit: Some(false),
            set: Some(false),
            ..Membership::default()
        };
        let source = Access {
            memberships: vec![granted],
            ..Access::default()
        };
        assert!(
            statements(&source, &Access::default())[0].ends_with("WITH ADMIN true, INHERIT false, SET false")
        );
    }

    #[test]
    fn every_list_is_split_into_its_elements() {
        assert_eq!(
            setting_value(&path("\"$user\", public,a;b")),
            "E'$user', E'public', E'a;b'"
        );
        let alphabet = ["", "a", "\"", ",", " ", "'", "\\", "é"];
        let names: Vec<String> = alphabet
            .iter()
            .flat_map(|a| alphabet.map(|b| format!("{a}{b}")))
            .collect();
        for (first, second) in names
            .iter()
            .flat_map(|first| names.iter().map(move |second| (first, second)))
        {
            let stored = format!("{}, {}", quote_identifier(first), quote_identifier(second));
            assert_eq!(
                setting_value(&path(&stored)),
                format!("{}, {}", quote_literal(first), quote_literal(second))
            );
        }
    }
}
