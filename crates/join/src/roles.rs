//! Roles and the database's own privileges and settings: the statements that give them to a new node, and take them back.

use serde::{Deserialize, Serialize};

/// Who may use a database, and how. pg_dump leaves all of this out.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub database: String,
    pub owner: String,
    /// Without the predefined ones.
    pub roles: Vec<Role>,
    pub memberships: Vec<Membership>,
    /// The privileges on the database, except its owner's.
    pub grants: Vec<Grant>,
    pub settings: Vec<Setting>,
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
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// `None` is PUBLIC.
    pub grantee: Option<String>,
    pub privilege: Privilege,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Privilege {
    #[default]
    Connect,
    Create,
    Temporary,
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
}

fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// The changes that give `here` what the source has. Roles and settings that exist here stay as they are.
pub fn changes(source: &Access, here: &Access) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut add = |statement: String, undo: Option<String>| changes.push(Change { statement, undo });
    let database = identifier(&here.database);
    for role in &source.roles {
        if !here.roles.iter().any(|known| known.name == role.name) {
            let name = identifier(&role.name);
            let undo =
                format!("REASSIGN OWNED BY {name} TO CURRENT_USER; DROP OWNED BY {name}; DROP ROLE {name}");
            add(create_role(role), Some(undo));
        }
    }
    for granted in &source.memberships {
        let is_same = |known: &Membership| known.role == granted.role && known.member == granted.member;
        if !here.memberships.iter().any(is_same) {
            let (role, member) = (identifier(&granted.role), identifier(&granted.member));
            let options = match (granted.inherit, granted.set) {
                (Some(inherit), Some(set)) => {
                    format!(" WITH ADMIN {}, INHERIT {inherit}, SET {set}", granted.admin)
                }
                _ if granted.admin => " WITH ADMIN OPTION".to_owned(),
                _ => String::new(),
            };
            add(
                format!("GRANT {role} TO {member}{options}"),
                Some(format!("REVOKE {role} FROM {member}")),
            );
        }
    }
    if source.owner != here.owner {
        let to = |owner: &str| format!("ALTER DATABASE {database} OWNER TO {}", identifier(owner));
        add(to(&source.owner), Some(to(&here.owner)));
    }
    let grant_and_revoke = |grant: &Grant| {
        let privilege = format!("{:?}", grant.privilege).to_uppercase();
        let grantee = grant.grantee.as_deref().map_or("PUBLIC".to_owned(), identifier);
        (
            format!("GRANT {privilege} ON DATABASE {database} TO {grantee}"),
            format!("REVOKE {privilege} ON DATABASE {database} FROM {grantee}"),
        )
    };
    let revoked: Vec<&Grant> = here
        .grants
        .iter()
        .filter(|grant| grant.grantee.is_none() && !source.grants.contains(grant))
        .collect();
    // The role in this node's connection string need not be one that the source knows.
    let link = Grant {
        grantee: Some("ha_replication".to_owned()),
        privilege: Privilege::Connect,
    };
    let link = revoked
        .iter()
        .any(|grant| grant.privilege == Privilege::Connect)
        .then_some(&link);
    for grant in source
        .grants
        .iter()
        .chain(link)
        .filter(|grant| !here.grants.contains(grant))
    {
        let (grant, revoke) = grant_and_revoke(grant);
        add(grant, Some(revoke));
    }
    for (grant, revoke) in revoked.into_iter().map(grant_and_revoke) {
        add(revoke, Some(grant));
    }
    for setting in &source.settings {
        let is_same = |known: &Setting| {
            known.role == setting.role
                && known.in_database == setting.in_database
                && known.name == setting.name
        };
        if !here.settings.iter().any(is_same) {
            let role = setting.role.as_deref().map_or("ALL".to_owned(), identifier);
            let scope = if setting.in_database {
                format!(" IN DATABASE {database}")
            } else {
                String::new()
            };
            let name = identifier(&setting.name);
            add(
                format!(
                    "ALTER ROLE {role}{scope} SET {name} TO {}",
                    setting_value(setting)
                ),
                Some(format!("ALTER ROLE {role}{scope} RESET {name}")),
            );
        }
    }
    changes
}

fn create_role(role: &Role) -> String {
    let mut statement = format!("CREATE ROLE {}", identifier(&role.name));
    for (attribute, has) in ATTRIBUTES.iter().zip(role.attributes) {
        statement += &format!(" {}{attribute}", if has { "" } else { "NO" });
    }
    statement += &format!(" CONNECTION LIMIT {}", role.connection_limit);
    for (clause, value) in [("VALID UNTIL", &role.valid_until), ("PASSWORD", &role.verifier)] {
        if let Some(value) = value {
            statement += &format!(" {clause} {}", literal(value));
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
        return literal(&setting.value);
    }
    let (mut elements, mut element, mut quoted) = (Vec::new(), String::new(), false);
    let mut characters = setting.value.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if quoted && characters.next_if_eq(&'"').is_some() => element.push('"'),
            '"' => quoted = !quoted,
            ',' if !quoted => elements.push(literal(&std::mem::take(&mut element))),
            _ if !quoted && character.is_ascii_whitespace() => {}
            _ => element.push(character),
        }
    }
    elements.push(literal(&element));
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
    fn other_nodes_can_connect_when_public_cannot() {
        let here = Access {
            database: "d".to_owned(),
            grants: vec![Grant::default()],
            ..Access::default()
        };
        let expected = [
            "GRANT CONNECT ON DATABASE \"d\" TO \"ha_replication\"",
            "REVOKE CONNECT ON DATABASE \"d\" FROM PUBLIC",
        ];
        assert_eq!(statements(&Access::default(), &here), expected);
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
            let stored = format!("{}, {}", identifier(first), identifier(second));
            assert_eq!(
                setting_value(&path(&stored)),
                format!("{}, {}", literal(first), literal(second))
            );
        }
    }
}
