//! The objects that admit somebody, or act by themselves. A restore of the group names those that it ends, revives or changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Each query returns one JSON array for each [`Object`].
const IN_CLUSTER: &str = "\
    SELECT jsonb_build_array('Databases', datname, '') FROM pg_database WHERE datconnlimit <> -2 \
    UNION ALL SELECT jsonb_build_array('Tablespaces', spcname, '') FROM pg_tablespace \
    UNION ALL SELECT jsonb_build_array('Prepared transactions', gid, '') FROM pg_prepared_xacts \
    UNION ALL SELECT jsonb_build_array('Subscriptions', subname, '') FROM pg_subscription \
    UNION ALL SELECT jsonb_build_array('Roles', rolname, hashtextextended(concat( \
                  rolpassword, rolsuper, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication, rolbypassrls, \
                  extract(epoch FROM nullif(rolvaliduntil, 'infinity')), \
                  ARRAY(SELECT DISTINCT pg_get_userbyid(roleid) FROM pg_auth_members WHERE member = a.oid ORDER BY 1) \
              ), 0)::text) FROM pg_authid a";
const IN_DATABASE: &str = "\
    SELECT jsonb_build_array('Publications', current_database() || '.' || pubname, '') FROM pg_publication \
    UNION ALL SELECT jsonb_build_array('Extensions', current_database() || '.' || extname, '') \
                FROM pg_extension WHERE extname <> 'plpgsql'";
const JOBS: &str = "\
    SELECT jsonb_build_array('Jobs of pg_cron', concat_ws(' ', jobid, to_jsonb(job) ->> 'jobname'), \
                             hashtextextended(concat(schedule, command, active), 0)::text) FROM cron.job";
const DATABASES: &str = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";

/// An object's kind in the plural, its name, and a hash of what matters about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object(String, String, String);

/// Lists a server's objects. `query` takes a database and a statement, and returns the one column of its result. `first` is
/// a database that is known to take connections.
pub fn read<E>(first: &str, query: impl Fn(&str, &str) -> Result<Vec<String>, E>) -> Result<Vec<Object>, E> {
    let objects = |database: &str, sql: &str| -> Result<Vec<Object>, E> {
        let rows = query(database, sql)?;
        Ok(Vec::from_iter(
            rows.iter().filter_map(|row| serde_json::from_str(row).ok()),
        ))
    };
    let mut found = objects(first, IN_CLUSTER)?;
    for database in query(first, DATABASES)? {
        // A damaged database may be the reason for the restore.
        let own = objects(&database, IN_DATABASE).unwrap_or_default();
        let cron = format!("{database}.pg_cron");
        if own
            .iter()
            .any(|Object(kind, name, _)| kind == "Extensions" && *name == cron)
        {
            found.extend(objects(&database, JOBS).unwrap_or_default());
        }
        found.extend(own);
    }
    Ok(found)
}

/// The names of the objects that differ, under headings such as "Roles that return".
#[must_use]
pub fn changes(present: &[Object], restored: &[Object]) -> BTreeMap<String, Vec<String>> {
    let mut states: BTreeMap<_, [Option<&String>; 2]> = BTreeMap::new();
    for Object(kind, name, state) in present {
        states.entry((kind, name)).or_default()[0] = Some(state);
    }
    for Object(kind, name, state) in restored {
        states.entry((kind, name)).or_default()[1] = Some(state);
    }
    let mut changes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for ((kind, name), states) in states {
        let fate = match states {
            [now, then] if now == then => continue,
            [None, _] => "return",
            [_, None] => "go",
            _ if kind == "Roles" => "get earlier rights or an earlier password back",
            _ => "are set back",
        };
        let names = changes.entry(format!("{kind} that {fate}")).or_default();
        names.push(name.clone());
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_differs_is_named() {
        let roles = |all: [(&str, &str); 3]| {
            all.map(|(name, state)| Object("Roles".to_owned(), name.to_owned(), state.to_owned()))
        };
        let present = roles([("same", "1"), ("new", "1"), ("locked", "2")]);
        let restored = roles([("same", "1"), ("dropped", "1"), ("locked", "1")]);
        let found = changes(&present, &restored).into_iter();
        let found = Vec::from_iter(found.map(|(heading, names)| format!("{heading}: {}", names.concat())));
        assert_eq!(
            found,
            [
                "Roles that get earlier rights or an earlier password back: locked",
                "Roles that go: new",
                "Roles that return: dropped"
            ]
        );
    }
}
