//! The checks that precede a join, and the warnings about what it does not copy.

use pg_ha_model::marker::JOIN_ENDED;
use pg_ha_model::text::count;

use crate::request::{Capacity, Description, Inventory, Limit};
use crate::step::Step;

/// A refusal or a warning, in the parts of a PostgreSQL message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub sqlstate: &'static str,
    pub message: String,
    pub detail: String,
    pub hint: String,
}

pub(crate) fn finding(sqlstate: &'static str, message: String, detail: String, hint: &str) -> Finding {
    Finding {
        sqlstate,
        message,
        detail,
        hint: hint.to_owned(),
    }
}

/// The first few names, and how many more there are.
pub fn some_of<S: AsRef<str>>(names: &[S]) -> String {
    const SHOWN: usize = 5;
    let shown: Vec<&str> = names.iter().take(SHOWN).map(AsRef::as_ref).collect();
    match names.len().saturating_sub(SHOWN) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Refuses a group that is not a full member of its cluster.
pub fn require_member(group: &Description) -> Result<(), Finding> {
    match group.step.as_deref().and_then(Step::parse) {
        Some(step) if !step.accepts_writes() => Err(finding(
            "55000",
            format!("node \"{}\" is not a full member of its cluster", group.name()),
            format!("Its state in ha.status_join is \"{}\".", step.state()),
            "Join through another node, or wait until that node has finished joining or parting.",
        )),
        _ => Ok(()),
    }
}

impl Description {
    /// Refuses to go on with a join for which this group does not keep the turn.
    pub fn require_turn(&self, name: &str) -> Result<(), Finding> {
        if self.joins.iter().any(|join| join.name == name && join.has_turn) {
            return Ok(());
        }
        Err(finding(
            "55000",
            format!("group \"{}\" {JOIN_ENDED} of node \"{name}\"", self.name()),
            "The node was parted, or had failed or been unreachable for longer than ha.join_timeout."
                .to_owned(),
            "Cancel the join on that node with ha.node_join_cancel(), and start it again.",
        ))
    }
}

/// Refuses groups that do not all subscribe to each other.
pub fn require_mesh(members: &[&Description]) -> Result<(), Finding> {
    for member in members {
        require_member(member)?;
        let lacks =
            |other: &&&Description| other.name() != member.name() && member.provider(other.name()).is_none();
        if let Some(other) = members.iter().find(lacks) {
            return Err(finding(
                "55000",
                "the groups of the cluster do not all subscribe to each other".to_owned(),
                format!(
                    "Group \"{}\" does not subscribe to group \"{}\".",
                    member.name(),
                    other.name()
                ),
                "Create the missing subscriptions, or add this node with ha.node_create() and ha.sub_create().",
            ));
        }
    }
    Ok(())
}

/// Refuses a join for which a server lacks room. The first member is the source.
pub fn require_room(here: &Capacity, members: &[&Description]) -> Result<(), Finding> {
    let groups = members.len();
    let nodes = members.iter().map(|member| member.capacity.nodes.used).max();
    // Two workers for each subscription, and one for the join. The copy runs while only one subscription is enabled.
    let workers = (2 * groups).max(3) + 1;
    room(
        here,
        ("this server", "the join"),
        [
            groups,
            groups,
            workers,
            groups + 1,
            groups,
            nodes.unwrap_or(0) + 1,
        ],
    )?;
    for (index, member) in members.iter().enumerate() {
        require_room_in(&member.capacity, member.name(), index == 0)?;
    }
    Ok(())
}

/// Refuses a join for which the primary of an existing group lacks room.
pub fn require_room_in(capacity: &Capacity, group: &str, is_source: bool) -> Result<(), Finding> {
    // A table is copied through a temporary slot.
    let streams = if is_source { 2 } else { 1 };
    let server = format!("the primary of group \"{group}\"");
    room(capacity, (&server, "the join"), [streams, streams, 2, 1, 1, 1])
}

/// Refuses a further database that needs so many workers, and so many slots, walsenders and origins each.
pub fn require_room_for_database(here: &Capacity, streams: usize, workers: usize) -> Result<(), Finding> {
    room(
        here,
        ("this server", "another database"),
        [streams, streams, workers, streams, 0, 0],
    )
}

fn room(capacity: &Capacity, (server, purpose): (&str, &str), needed: [usize; 6]) -> Result<(), Finding> {
    let Capacity {
        slots,
        senders,
        workers,
        origins,
        subscriptions,
        nodes,
    } = capacity;
    for (limit, more) in [slots, senders, workers, origins, subscriptions, nodes]
        .into_iter()
        .zip(needed)
    {
        let Limit { setting, value, used } = limit;
        if used + more > *value {
            return Err(finding(
                "53400",
                format!("{setting} is too low on {server}"),
                format!("It is {value}, with {used} in use, and {purpose} needs {more} more."),
                &format!(
                    "Add this line to postgresql.conf there and restart the server (in a group: each member, \
                     standbys first): {setting} = {}",
                    used + more + 8
                ),
            ));
        }
    }
    Ok(())
}

/// What this server can offer the source's schema.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Installation {
    pub server_version: u32,
    pub extensions: Vec<String>,
    pub tablespaces: Vec<String>,
}

/// Refuses a source whose schema or rows cannot be copied to this server.
pub fn require_copyable(
    here: &Installation,
    source: &Description,
    contents: &Inventory,
) -> Result<(), Finding> {
    let name = source.name();
    let (ours, theirs) = (here.server_version / 10_000, source.server_version / 10_000);
    if ours < theirs {
        return Err(finding(
            "0A000",
            format!("cannot copy the schema of node \"{name}\" to an older PostgreSQL version"),
            format!("That node runs PostgreSQL {theirs}, and this server {ours}."),
            "Join with a server of at least that version, or through a node that is not newer than this server.",
        ));
    }
    let missing = |wanted: &[String], present: &[String]| -> Vec<String> {
        let missing = wanted.iter().filter(|name| !present.contains(name));
        missing.map(|name| format!("\"{name}\"")).collect()
    };
    let reader = &contents.reader;
    let problems = [
        (
            missing(&contents.extensions, &here.extensions),
            "58P01",
            format!("this server lacks extensions that node \"{name}\" uses"),
            "Install their packages on this server.".to_owned(),
        ),
        (
            missing(&contents.tablespaces, &here.tablespaces),
            "42704",
            format!("this server lacks tablespaces that node \"{name}\" uses"),
            "Create them with CREATE TABLESPACE.".to_owned(),
        ),
        (
            contents.unreadable.clone(),
            "42501",
            format!("role {reader} cannot read all tables of node \"{name}\""),
            format!("Run there as a superuser: GRANT pg_read_all_data TO {reader};"),
        ),
        (
            contents.row_security.clone(),
            "42501",
            format!("row security hides rows of node \"{name}\" from role {reader}"),
            format!("Run there as a superuser: ALTER ROLE {reader} BYPASSRLS;"),
        ),
    ];
    match problems.into_iter().find(|(names, ..)| !names.is_empty()) {
        Some((names, sqlstate, message, hint)) => Err(finding(
            sqlstate,
            message,
            format!("This concerns {}.", some_of(&names)),
            &hint,
        )),
        None => Ok(()),
    }
}

/// Refuses a source on which two writable groups would differ, whatever their consistency level.
pub fn require_replicable(contents: &Inventory) -> Result<(), Finding> {
    if !contents.native_subscriptions.is_empty() {
        return Err(finding(
            "55000",
            "cannot join a cluster in which native subscriptions write to replicated tables".to_owned(),
            format!(
                "The rows of these subscriptions would stay on their group: {}.",
                some_of(&contents.native_subscriptions)
            ),
            "Drop them. Or declare their tables local with ha.table_set_residency(), and subscribe on each group.",
        ));
    }
    if !contents.cycling_sequences.is_empty() {
        return Err(finding(
            "55000",
            "cannot join a cluster that has cycling sequences".to_owned(),
            format!(
                "All groups would draw the same values from {}.",
                some_of(&contents.cycling_sequences)
            ),
            "Run ALTER SEQUENCE ... NO CYCLE. If the same values do no harm, call ha.sequence_set_kind() with 'local'.",
        ));
    }
    Ok(())
}

/// Warns of a database that sorts or classifies text otherwise than the source's.
pub fn other_locale(here: &str, contents: &Inventory) -> Option<Finding> {
    let theirs = contents.locale.as_deref().filter(|theirs| *theirs != here)?;
    Some(finding(
        "01000",
        "this database has another locale than the cluster's".to_owned(),
        format!("It has {here}. Queries may sort and compare text differently on this node."),
        &format!("To avoid that, cancel the join and create the database with TEMPLATE template0 {theirs}."),
    ))
}

/// What does not come along. `sets` are those that the new node subscribes to, and `outside` the known groups that take
/// no part.
pub fn warnings(contents: &Inventory, sets: &[String], outside: &[String]) -> Vec<Finding> {
    let mut found = Vec::new();
    let unsent = contents
        .tables
        .iter()
        .filter(|table| !table.sets.iter().any(|set| sets.contains(set)))
        .filter(|table| {
            !contents
                .unreplicated
                .iter()
                .any(|copied| copied.name == table.name)
        });
    let unsent: Vec<&str> = unsent.map(|table| table.name.as_str()).collect();
    if !unsent.is_empty() {
        found.push(finding(
            "01000",
            format!(
                "the rows of {} will not be copied",
                count(unsent.len(), "table", "tables")
            ),
            format!("No replication set of the cluster sends {}.", some_of(&unsent)),
            "Such tables are created empty. In schema mode manual, that includes unlogged tables.",
        ));
    }
    if contents.large_objects > 0 {
        found.push(finding(
            "01000",
            format!(
                "{} will be copied, but not replicated",
                count(contents.large_objects, "large object", "large objects")
            ),
            "Large objects that are created, written or removed after their copy change on one node only."
                .to_owned(),
            "To replicate them, call ha.replicate_large_objects() on the cluster.",
        ));
    }
    if contents.extensions.iter().any(|name| name == "pg_cron") {
        found.push(finding(
            "01000",
            "the jobs of pg_cron will be inactive on this node".to_owned(),
            "Each group runs the jobs in its own table cron.job, so an active copy would run twice.".to_owned(),
            "To move a job here, deactivate it on the other group and activate it here, with cron.alter_job().",
        ));
    }
    if !contents.native_subscriptions.is_empty() {
        found.push(finding(
            "01000",
            "rows that native subscriptions bring will not reach this node".to_owned(),
            format!(
                "After the copy, the changes of these subscriptions stay on their group: {}.",
                some_of(&contents.native_subscriptions)
            ),
            "Drop them, or take their tables out of the replication sets and subscribe on each group.",
        ));
    }
    if !outside.is_empty() {
        found.push(finding(
            "01000",
            "some groups will not receive this node's changes".to_owned(),
            format!(
                "The cluster does not subscribe to these groups, so they take no part in the join: {}.",
                some_of(outside)
            ),
            "Subscribe them to this node with ha.sub_create() before it takes writes.",
        ));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::group;
    use crate::request::Table;

    /// A server with PostgreSQL's default settings, in a cluster of so many groups.
    fn defaults(groups: usize) -> Capacity {
        let limit = |setting: &str, value, used| Limit {
            setting: setting.to_owned(),
            value,
            used,
        };
        let others = groups - 1;
        Capacity {
            slots: limit("max_replication_slots", 10, others),
            senders: limit("max_wal_senders", 10, others),
            workers: limit("max_worker_processes", 8, 3 + 2 * others),
            origins: limit("max_replication_slots", 10, others),
            subscriptions: limit("ha.max_subscriptions", 32, others),
            nodes: limit("ha.max_nodes", 64, groups),
        }
    }

    #[test]
    fn default_settings_allow_three_groups() {
        for (groups, fits) in [(1, true), (2, true), (3, false)] {
            let member = Description {
                capacity: defaults(groups),
                ..group("a", &[])
            };
            let verdict = require_room(&defaults(1), &vec![&member; groups]);
            let refusal = verdict.err().map(|refusal| refusal.message);
            assert_eq!(
                refusal.as_deref(),
                (!fits).then_some("max_worker_processes is too low on this server")
            );
        }
    }

    #[test]
    fn a_missing_subscription_or_a_parting_member_is_refused() {
        let (a, b) = (group("a", &["b"]), group("b", &["a"]));
        assert_eq!(require_mesh(&[&a, &b]), Ok(()));
        let refusal = require_mesh(&[&a, &group("b", &[])]).unwrap_err();
        assert_eq!(refusal.detail, "Group \"b\" does not subscribe to group \"a\".");
        let parting = Description {
            step: Some("drain".to_owned()),
            ..b
        };
        assert!(
            require_mesh(&[&a, &parting])
                .unwrap_err()
                .detail
                .contains("parting")
        );
    }

    #[test]
    fn only_an_older_major_version_is_refused() {
        let source = Description {
            server_version: 160_009,
            ..group("a", &[])
        };
        for (server_version, accepted) in [(150_020, false), (160_001, true), (180_006, true)] {
            let here = Installation {
                server_version,
                ..Installation::default()
            };
            assert_eq!(
                require_copyable(&here, &source, &Inventory::default()).is_ok(),
                accepted
            );
        }
    }

    #[test]
    fn only_another_locale_is_named() {
        let contents = Inventory {
            locale: Some("LC_COLLATE 'C'".to_owned()),
            ..Inventory::default()
        };
        assert_eq!(other_locale("LC_COLLATE 'C'", &contents), None);
        assert_eq!(other_locale("LC_COLLATE 'C'", &Inventory::default()), None);
        let warning = other_locale("LC_COLLATE 'de_DE'", &contents).unwrap();
        assert!(warning.hint.ends_with("TEMPLATE template0 LC_COLLATE 'C'."));
    }

    #[test]
    fn names_what_stays_behind() {
        let table = |name: &str, set: &str| Table {
            name: name.to_owned(),
            sets: vec![set.to_owned()],
        };
        let contents = Inventory {
            tables: vec![table("t", "default"), table("log", "audit")],
            large_objects: 2,
            ..Inventory::default()
        };
        let found = warnings(&contents, &["default".to_owned()], &[]);
        assert_eq!(found.len(), 2);
        assert_eq!(found[0].detail, "No replication set of the cluster sends log.");
        assert_eq!(
            found[1].message,
            "2 large objects will be copied, but not replicated"
        );
        assert_eq!(some_of(&["a"; 7]), "a, a, a, a, a and 2 more");
    }
}
