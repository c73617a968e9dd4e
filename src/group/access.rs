//! The group's access rules. They are one [entry](crate::node::entries), and each member's controller writes them into its
//! `pg_hba.conf`. A group that has none adopts its members' marked lines, once those are alike.

pub(crate) mod check;

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_ha_config::access::nodes::Nodes;
use pg_ha_config::access::rules::{self, Cluster, Selection};
use pg_ha_config::access::{ENTRY, Rule, file};
use pg_ha_durable as durable;
use pg_ha_model::access::LINK_ROLE;
use pg_ha_model::{Conninfo, raw_text};

use crate::node::entries;
use crate::node::local::require_local_node;
use crate::pg::error::{Report, SqlResult, quoted_list, sentence};
use crate::pg::{encoding, latch, server, spi};
use crate::shmem;
use crate::shmem::mailbox::request::{self, MemberInfo};

/// How long a session waits for the running members to write new rules.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a change is made again after a concurrent one.
const ATTEMPTS: usize = 50;

pub(crate) const APPLY_A_LIST: &str = "Run \"pg_ha config show\" into a file, make its [[access]] tables the rules that all \
                                       members are to have, and run \"pg_ha config apply\" with it.";

pub(super) fn path() -> PathBuf {
    encoding::os_string(&server::setting("hba_file").unwrap_or_default()).into()
}

/// This member's `pg_hba.conf`.
pub(crate) fn read_file() -> io::Result<String> {
    encoding::read_file(path())
}

/// Replaces a file of rules. Keeps its mode, and a link that leads to it. False: a command is changing it, or it is no longer `old`.
pub(super) fn replace_file(path: &Path, old: &str, new: &str) -> io::Result<bool> {
    let path = fs::canonicalize(path)?;
    let locked = File::open(&path)?;
    // Some file systems have no locks.
    if matches!(locked.try_lock(), Err(TryLockError::WouldBlock)) || encoding::read_file(&path)? != old {
        return Ok(false);
    }
    let permissions = locked.metadata()?.permissions();
    let temporary = path.with_extension("pg_ha_new");
    let replaced = durable::replace(&path, &temporary, durable::PRIVATE, |file| {
        file.write_all(&raw_text::encode(new))?;
        file.set_permissions(permissions)
    });
    if replaced.is_err() {
        let _may_be_absent = fs::remove_file(&temporary);
    }
    replaced.map(|()| true)
}

/// The marked lines of this member's file.
pub(crate) fn own_lines() -> Vec<Rule> {
    file::marked(&read_file().unwrap_or_default())
}

/// The rules that the group has adopted.
pub(crate) fn stored() -> Option<Vec<Rule>> {
    entries::get(ENTRY).map(|text| file::all_rules(&text))
}

/// The other members that have not last reported these rules as their marked lines.
pub(crate) fn unlike<'a>(members: &'a [MemberInfo], rules: &[Rule]) -> Vec<&'a MemberInfo> {
    let checksum = Some(rules::checksum(rules));
    members
        .iter()
        .filter(|member| !member.is_local && member.access != checksum)
        .collect()
}

/// The rules that all members have. None while their lines are not known to be alike.
pub(crate) fn shared() -> Option<Vec<Rule>> {
    stored().or_else(|| {
        entries::await_controller();
        let own = file::marked(&read_file().ok()?);
        unlike(&request::members().ok()?, &own).is_empty().then_some(own)
    })
}

/// Makes the marked lines the group's if every member answers and has the same. Returns whether the group has rules.
pub(crate) fn adopt() -> SqlResult<bool> {
    if entries::get(ENTRY).is_some() {
        return Ok(true);
    }
    let own = own_lines();
    let are_alike = |members: Vec<MemberInfo>| {
        members.iter().all(|member| member.is_local || member.responds) && unlike(&members, &own).is_empty()
    };
    if own.is_empty() || !request::members().is_ok_and(are_alike) {
        return Ok(false);
    }
    entries::compare_and_set(ENTRY, None, Some(&rules::text(&own)))
}

pub(crate) fn invalid(why: String) -> Report {
    report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid access rule")
        .detail(sentence(&why))
        .hint("The fields have the syntax of pg_hba.conf. Nothing was changed.")
}

fn not_ready(detail: &str, hint: &str) -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot change the access rules"
    )
    .detail(detail)
    .hint(hint)
}

/// A primary that is down would come back, and admit clients, before it has heard of the change.
fn require_primary() -> SqlResult<()> {
    entries::await_controller();
    if request::members()?
        .iter()
        .any(|member| member.is_local && member.is_witness)
    {
        return Err(not_ready(
            "A witness does not know the cluster's nodes.",
            "Run it on the primary.",
        ));
    }
    let has_primary = shmem::area().is_some_and(|area| {
        area.group.read(|group| {
            let mut members = group.members.iter().take(group.count as usize);
            members.any(|member| member.role.as_str() == "primary" && member.state.as_str() == "running")
        })
    });
    if server::in_recovery() && !has_primary {
        return Err(not_ready(
            "The group has no running primary.",
            "If the members cannot reach each other, run \"pg_ha allow --members\".",
        ));
    }
    Ok(())
}

/// Waits until the running members have the rules, or later ones. Returns the names of those that do not.
fn await_members() -> SqlResult<Vec<String>> {
    let mut lacking = Vec::new();
    latch::try_poll(APPLY_TIMEOUT, || -> SqlResult<bool> {
        let checksum = stored().map(|rules| rules::checksum(&rules));
        let mut members = request::members()?;
        members.retain(|member| (member.is_local || member.responds) && member.access != checksum);
        lacking = members.into_iter().map(|member| member.name).collect();
        Ok(lacking.is_empty())
    })?;
    Ok(lacking)
}

/// Checks and stores new rules. False: the group's are no longer the `present` ones.
fn store(present: Option<&[Rule]>, new: &[Rule]) -> SqlResult<bool> {
    require_primary()?;
    check::run(new).map_err(|refusal| refusal.report)?;
    let expected = entries::get(ENTRY);
    if expected
        .as_ref()
        .is_some_and(|text| Some(file::all_rules(text).as_slice()) != present)
    {
        return Ok(false);
    }
    entries::compare_and_set(ENTRY, expected.as_deref(), Some(&rules::text(new)))
}

/// A user's rules, with the secrets of the `present` ones in place of their masks.
pub(crate) fn complete(given: &[Rule], present: &[Rule]) -> SqlResult<Vec<Rule>> {
    let whole = given.iter().map(|rule| rule.checked()?.revealed(present));
    whole.collect::<Result<_, _>>().map_err(invalid)
}

/// Replaces the whole list, if it is the `expected` one without its secrets; None expects that the group has none. Returns
/// the running members that have not taken the new list, or None if the group has another list than expected.
pub(crate) fn replace(expected: Option<&str>, text: &str) -> SqlResult<Option<Vec<String>>> {
    let present = shared();
    if present.as_deref().map(rules::masked_text).as_deref() != expected {
        return Ok(None);
    }
    let new = complete(&file::all_rules(text), &present.clone().unwrap_or_else(own_lines))?;
    store(present.as_deref(), &new)?.then(await_members).transpose()
}

/// Changes the list. Returns what `edit` has returned.
fn change<T>(edit: impl Fn(&mut Vec<Rule>) -> SqlResult<T>) -> SqlResult<T> {
    entries::await_controller();
    request::members()?;
    for _ in 0..ATTEMPTS {
        let unlike = "The members' lines in pg_hba.conf that end in \"# pg_ha\" are not known to be alike.";
        let present = shared().ok_or_else(|| not_ready(unlike, APPLY_A_LIST))?;
        let mut new = present.clone();
        let result = edit(&mut new)?;
        if new == present {
            return Ok(result);
        }
        if store(Some(&present), &new)? {
            warn_of(&await_members()?);
            return Ok(result);
        }
        latch::wait(Duration::from_millis(20));
    }
    let message = "could not change the access rules due to concurrent changes";
    Err(report!(ERRCODE_T_R_SERIALIZATION_FAILURE, message).hint("Try again."))
}

fn warn_of(lacking: &[String]) {
    if !lacking.is_empty() {
        report!(
            ERRCODE_WARNING,
            "the group has the new access rules, but not all running members do"
        )
        .detail(format!(
            "These do not: {}.",
            quoted_list(lacking.iter().map(String::as_str))
        ))
        .hint("See ha.doctor().")
        .warn();
    }
}

/// The replicated databases, beginning with the first.
pub(crate) fn databases() -> SqlResult<Vec<String>> {
    let sql = "SELECT database::text FROM ha.status_databases WHERE replicated OR database = current_database() \
                ORDER BY NOT is_first, 1";
    Ok(spi::read(sql, &[], |row| row.get(1))?)
}

fn has_tls() -> bool {
    server::setting("ssl").is_some_and(|value| value == "on")
}

/// What pg_ha's own rules follow from, without the nodes' addresses.
pub(crate) fn nodes() -> SqlResult<Nodes> {
    let is_link = |dsn: Conninfo| dsn.get("user").is_some_and(|role| role.starts_with(LINK_ROLE));
    // The controller of a new group does not know the connection string yet.
    let own = require_local_node()?.dsn;
    // The role that initdb has made.
    let superuser = spi::read_one("SELECT pg_catalog.pg_get_userbyid(10)::text", &[], |row| {
        row.get::<String>(1)
    })?;
    Ok(Nodes {
        cluster: Cluster {
            databases: databases()?,
            home: None,
            has_link_role: Conninfo::parse(&own).is_ok_and(is_link),
            has_tls: has_tls(),
        },
        superuser: superuser.unwrap_or_default(),
        addresses: Vec::new(),
    })
}

/// Adds a rule, at a `number` from 1 or else at the usual place. An empty type or database stands for the default. False: the
/// group has that rule.
pub(crate) fn add(mut rule: Rule, number: Option<i32>) -> SqlResult<bool> {
    let cluster = Cluster {
        databases: databases()?,
        has_tls: has_tls(),
        ..Cluster::default()
    };
    let mut usual = cluster.client_rule(&Rule::checked_address(&rule.address).map_err(invalid)?);
    if rule.rejects() {
        usual.kind = "host".to_owned();
        usual.databases = "all".to_owned();
    }
    for (field, usual) in [
        (&mut rule.kind, usual.kind),
        (&mut rule.databases, usual.databases),
    ] {
        if field.is_empty() {
            *field = usual;
        }
    }
    change(|list| {
        let rule = rule
            .checked()
            .and_then(|rule| rule.revealed(list))
            .map_err(invalid)?;
        let (before, new) = (list.clone(), rule.clone());
        match number {
            None => rules::add(list, rule),
            Some(number) => {
                list.retain(|other| *other != rule);
                let last = list.len() + 1;
                let number = usize::try_from(number)
                    .ok()
                    .filter(|number| (1..=last).contains(number));
                let number =
                    number.ok_or_else(|| invalid(format!("rule_number must be between 1 and {last}")))?;
                list.insert(number - 1, rule);
            }
        }
        let whole = file::all_rules(&file::with_rules(&read_file().unwrap_or_default(), list));
        match rules::overriding(&whole, &new) {
            Some(earlier) => Err(invalid(format!(
                "it would admit nobody, because this rule comes first: {earlier}"
            ))),
            None => Ok(*list != before),
        }
    })
}

/// Takes the selected databases and roles out of the rules for an address. Returns how many rules had them.
pub(crate) fn remove(address: &str, selection: &Selection) -> SqlResult<usize> {
    let address = Rule::checked_address(address).map_err(invalid)?;
    change(|list| Ok(rules::remove(list, &address, selection)))
}
