//! Checks that every member's `pg_hba.conf` has the group's access rules.

use pg_ha_config::access::{clear_text, file, rules};

use crate::group::access;
use crate::node::prerequisites::Check;
use crate::pg::error::quoted_list;
use crate::shmem::mailbox::request::MemberInfo;

const NAME: &str = "access rules";

/// This member's file. None in a group without rules.
pub(super) fn of_member() -> Option<Check> {
    let stored = access::stored()?;
    let own = access::own_lines();
    let wanted = "the rules of ha.access as the lines of pg_hba.conf that end in \"# pg_ha\"";
    let lacking = stored.iter().find(|rule| !own.contains(rule));
    let found = match (lacking, own.iter().find(|rule| !stored.contains(rule))) {
        (Some(rule), _) => format!("pg_hba.conf lacks: {}", rule.masked()),
        (_, Some(rule)) => format!("only pg_hba.conf has: {}", rule.masked()),
        _ if own != stored => "pg_hba.conf has them in another order".to_owned(),
        _ => wanted.to_owned(),
    };
    let hint = "If this persists, the event access_rules_failed has the cause. The server's user must be able to replace the \
                file, and a tool that writes it must keep those lines. \"pg_ha allow --members\" puts them back.";
    Some(Check::new(NAME, own == stored, found, wanted, hint))
}

/// The finding if clients get past a line of this member's file by doing without TLS.
pub(super) fn of_exceptions() -> Option<Check> {
    let lines = file::all_rules(&access::read_file().ok()?);
    let (line, exception) = clear_text::find_bypass(&lines)?;
    Some(Check::new(
        "access without TLS",
        false,
        format!(
            "\"{}\" admits clients past \"{}\"",
            exception.masked(),
            line.masked()
        ),
        "no client that is refused with TLS and admitted without",
        format!(
            "Run \"pg_ha allow {} --no-tls\" on this member again, or put a hostnossl rule with the method reject before the first.",
            exception.address
        ),
    ))
}

/// The primary's finding if its group cannot adopt the members' lines.
pub(super) fn of_group(members: &[MemberInfo]) -> Option<Check> {
    if members.is_empty() || access::stored().is_some() {
        return None;
    }
    let own = access::own_lines();
    let mut unlike = access::unlike(members, &own);
    unlike.retain(|member| member.access.is_some());
    let found = if unlike.is_empty() {
        let too_many = pg_ha_model::group::Entries::of([("a".to_owned(), rules::text(&own))]).err()?;
        format!("the group cannot keep its members' lines: {too_many}")
    } else {
        let names = quoted_list(unlike.iter().map(|member| member.name.as_str()));
        format!("the lines of pg_hba.conf that end in \"# pg_ha\" differ from the primary's on {names}")
    };
    Some(Check::new(
        NAME,
        false,
        found,
        "one list for the group",
        access::APPLY_A_LIST,
    ))
}
