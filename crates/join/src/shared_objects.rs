//! Shared objects: the database, tablespaces, parameters and roles, which belong to the server and are in no schema dump.
//! These are the statements that give a new node their owners, privileges, comments and labels, and take them back.

use pg_ha_model::sql::{quote_identifier, quote_literal};
use serde::{Deserialize, Serialize};

use crate::roles::{Access, Change, in_grant_order};

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedObject {
    pub kind: Kind,
    pub name: String,
    /// Parameters and roles have none.
    pub owner: Option<String>,
    pub privileges: Vec<Granted>,
    pub comment: Option<String>,
    /// Security labels, each after its provider.
    pub labels: Vec<(String, String)>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Kind {
    #[default]
    Database,
    Tablespace,
    Parameter,
    Role,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Privilege {
    #[default]
    Connect,
    Create,
    Temporary,
    Set,
    #[serde(rename = "ALTER SYSTEM")]
    AlterSystem,
}

/// A row of `aclexplode()`.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Granted {
    /// `None` is PUBLIC.
    pub grantee: Option<String>,
    /// `None` is the owner.
    pub grantor: Option<String>,
    pub privilege: Privilege,
    pub grantable: bool,
}

impl Granted {
    fn by_owner(grantee: Option<&str>, privilege: Privilege) -> Granted {
        Granted {
            grantee: grantee.map(str::to_owned),
            privilege,
            ..Granted::default()
        }
    }

    fn is_like(&self, other: &Granted) -> bool {
        (&self.grantee, &self.grantor, self.privilege) == (&other.grantee, &other.grantor, other.privilege)
    }

    /// The privilege and the grantee, as SQL.
    fn words(&self) -> (String, String) {
        let privilege = match self.privilege {
            Privilege::AlterSystem => "ALTER SYSTEM".to_owned(),
            other => format!("{other:?}").to_uppercase(),
        };
        (
            privilege,
            self.grantee
                .as_deref()
                .map_or("PUBLIC".to_owned(), quote_identifier),
        )
    }
}

impl SharedObject {
    /// A database on which only its owner has privileges.
    pub fn database_of(owner: String) -> SharedObject {
        let privileges = [Privilege::Create, Privilege::Temporary, Privilege::Connect]
            .map(|privilege| Granted::by_owner(Some(&owner), privilege));
        SharedObject {
            owner: Some(owner),
            privileges: privileges.into(),
            ..SharedObject::default()
        }
    }
}

impl Access {
    fn database_object(&self) -> SharedObject {
        let listed = self.objects.iter().find(|object| object.kind == Kind::Database);
        listed.cloned().unwrap_or_default()
    }
}

/// The changes that give `here` the source's shared objects, except the tablespaces that it lacks. The roles exist by then.
pub(crate) fn changes(source: &Access, here: &Access) -> Vec<Change> {
    let (mut wanted, present) = (source.database_object(), here.database_object());
    wanted.name.clone_from(&here.database);
    wanted.privileges.extend(link_privilege(&wanted, &present, here));
    let mut changes = of_object(&wanted, &present);
    for wanted in source
        .objects
        .iter()
        .filter(|object| object.kind != Kind::Database)
    {
        let mut objects = here.objects.iter();
        match objects.find(|object| (object.kind, &object.name) == (wanted.kind, &wanted.name)) {
            Some(present) => changes.extend(of_object(wanted, present)),
            None if wanted.kind == Kind::Tablespace => {}
            None => changes.extend(of_object(wanted, &SharedObject::default())),
        }
    }
    changes
}

/// CONNECT for all nodes, if one would lose it: the role in this node's connection string need not be known to the source.
fn link_privilege(wanted: &SharedObject, present: &SharedObject, here: &Access) -> Option<Granted> {
    const NODES: &str = "ha_replication";
    let connects = |object: &SharedObject, grantee: Option<&str>| {
        let mut privileges = object.privileges.iter();
        privileges
            .any(|granted| granted.privilege == Privilege::Connect && granted.grantee.as_deref() == grantee)
    };
    let keeps = |role: &str| connects(wanted, Some(role)) || connects(present, Some(role));
    let mut links = here
        .memberships
        .iter()
        .filter(|membership| membership.role == NODES);
    let is_kept = connects(wanted, None) || keeps(NODES) || links.all(|link| keeps(&link.member));
    (!is_kept).then(|| Granted::by_owner(Some(NODES), Privilege::Connect))
}

fn of_object(wanted: &SharedObject, present: &SharedObject) -> Vec<Change> {
    let object = format!(
        "{} {}",
        format!("{:?}", wanted.kind).to_uppercase(),
        quote_identifier(&wanted.name)
    );
    let (mut changes, mut held) = (Vec::new(), present.privileges.clone());
    if let (Some(new), Some(old)) = (&wanted.owner, &present.owner)
        && new != old
    {
        let to = |owner: &str| format!("ALTER {object} OWNER TO {}", quote_identifier(owner));
        changes.push(Change::new(to(new), to(old)));
        for granted in held.iter_mut().filter(|granted| granted.grantee == present.owner) {
            granted.grantee.clone_from(&wanted.owner);
        }
    }
    changes.extend(grants(&object, &wanted.privileges, &held));
    // What this server's administrator has granted stays. What a new object comes with does not.
    let is_default = |granted: &&Granted| {
        wanted.owner.is_some() && (granted.grantee.is_none() || granted.grantee == wanted.owner)
    };
    for granted in held.iter().filter(is_default) {
        if !wanted.privileges.iter().any(|other| other.is_like(granted)) {
            let (privilege, grantee) = granted.words();
            changes.push(Change::new(
                format!("REVOKE {privilege} ON {object} FROM {grantee}"),
                format!("GRANT {privilege} ON {object} TO {grantee}"),
            ));
        }
    }
    if wanted.comment.is_some() && wanted.comment != present.comment {
        let comment = |text: Option<&str>| {
            format!(
                "COMMENT ON {object} IS {}",
                text.map_or("NULL".to_owned(), quote_literal)
            )
        };
        changes.push(Change::new(
            comment(wanted.comment.as_deref()),
            comment(present.comment.as_deref()),
        ));
    }
    for (provider, label) in &wanted.labels {
        if !present.labels.iter().any(|(known, _)| known == provider) {
            let set = |value: &str| {
                format!(
                    "SECURITY LABEL FOR {} ON {object} IS {value}",
                    quote_identifier(provider)
                )
            };
            changes.push(Change::new(set(&quote_literal(label)), set("NULL")));
        }
    }
    changes
}

fn grants(object: &str, wanted: &[Granted], held: &[Granted]) -> Vec<Change> {
    let find = |granted: &Granted| held.iter().find(|known| known.is_like(granted));
    let is_new = |granted: &&Granted| find(granted).is_none_or(|known| granted.grantable && !known.grantable);
    let may_follow = |granted: &Granted, earlier: &[(&Granted, bool)]| {
        let entitles = |known: &Granted| {
            known.grantable && known.privilege == granted.privilege && known.grantee == granted.grantor
        };
        granted.grantor.is_none()
            || held
                .iter()
                .chain(earlier.iter().map(|(known, _)| *known))
                .any(entitles)
    };
    let grant = |(granted, keeps_grantor): (&Granted, bool)| {
        let (privilege, grantee) = granted.words();
        let option = if granted.grantable {
            " WITH GRANT OPTION"
        } else {
            ""
        };
        let only_option = if find(granted).is_some() {
            "GRANT OPTION FOR "
        } else {
            ""
        };
        let grantor = granted
            .grantor
            .as_deref()
            .filter(|_| keeps_grantor)
            .map(quote_identifier);
        Change {
            statement: format!("GRANT {privilege} ON {object} TO {grantee}{option}"),
            // Another grantor's privilege goes with that grantor's own.
            undo: grantor
                .is_none()
                .then(|| format!("REVOKE {only_option}{privilege} ON {object} FROM {grantee} CASCADE")),
            grantor,
        }
    };
    let ordered = in_grant_order(wanted.iter().filter(is_new).collect(), may_follow);
    ordered.into_iter().map(grant).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roles::Membership;

    fn statements(source: &Access, here: &Access) -> Vec<String> {
        let show = |change: Change| {
            let by = change.grantor.map(|role| format!(" as {role}"));
            (change.statement + &by.unwrap_or_default()).replace('"', "")
        };
        changes(source, here).into_iter().map(show).collect()
    }

    fn open_to(grantee: Option<&str>) -> SharedObject {
        SharedObject {
            owner: Some("owner".to_owned()),
            privileges: vec![Granted::by_owner(grantee, Privilege::Connect)],
            ..SharedObject::default()
        }
    }

    #[test]
    fn other_nodes_can_connect_when_public_cannot() {
        let here = Access {
            database: "d".to_owned(),
            objects: vec![open_to(None)],
            memberships: vec![Membership {
                role: "ha_replication".to_owned(),
                member: "link".to_owned(),
                ..Membership::default()
            }],
            ..Access::default()
        };
        let revoke = "REVOKE CONNECT ON DATABASE d FROM PUBLIC";
        let closed = Access {
            objects: vec![SharedObject {
                privileges: Vec::new(),
                ..open_to(None)
            }],
            ..Access::default()
        };
        assert_eq!(
            statements(&closed, &here),
            ["GRANT CONNECT ON DATABASE d TO ha_replication", revoke]
        );
        let source = Access {
            objects: vec![open_to(Some("link"))],
            ..Access::default()
        };
        assert_eq!(
            statements(&source, &here),
            ["GRANT CONNECT ON DATABASE d TO link", revoke]
        );
    }

    #[test]
    fn a_grantor_gets_its_grant_option_first() {
        let object = |kind| SharedObject {
            kind,
            name: "x".to_owned(),
            privileges: vec![
                Granted {
                    grantor: Some("lead".to_owned()),
                    ..Granted::by_owner(None, Privilege::AlterSystem)
                },
                Granted {
                    grantable: true,
                    ..Granted::by_owner(Some("lead"), Privilege::AlterSystem)
                },
            ],
            ..SharedObject::default()
        };
        let source = Access {
            objects: vec![object(Kind::Parameter), object(Kind::Tablespace)],
            ..Access::default()
        };
        assert_eq!(
            statements(&source, &Access::default()),
            [
                "GRANT ALTER SYSTEM ON PARAMETER x TO lead WITH GRANT OPTION",
                "GRANT ALTER SYSTEM ON PARAMETER x TO PUBLIC as lead"
            ]
        );
        assert!(statements(&source, &source).is_empty());
    }
}
