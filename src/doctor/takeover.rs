//! Checks of what a change of primary will need: that the members can stream from each other, and that clients will find
//! the same server.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_failover::profile::{Profile, SETTINGS};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::group::rejoin::redacted;
use crate::guc;
use crate::node::catalog::Node;
use crate::node::peer::connection::{Peer, PeerError, Purpose, parse_dsn};
use crate::node::peer::exchange::Topic;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::libpq::{Connection, InterruptMode};
use crate::pg::{config, pinned_settings, spi};
use crate::shmem::mailbox::request::MemberInfo;

/// A finding names at most so many differences.
const SHOWN: usize = 10;

const PUT_BACK: &str = "\"pg_ha allow --members\" puts the group's rules back.";

const SHARE_RULES: &str =
    "\"pg_ha allow\" and \"pg_ha config apply\" change the access rules of all members.";

/// A [`Profile`] as members exchange it.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Profile")]
struct ProfileFields {
    values: BTreeMap<String, String>,
    admissions: BTreeSet<String>,
    rejections: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct Exchanged(#[serde(with = "ProfileFields")] Profile);

/// Opens a physical replication connection to another member, as this one would after that member's promotion.
pub(super) fn stream_from(node: &Node) -> Check {
    let connect = || -> Result<Option<String>, PeerError> {
        let mut conninfo = parse_dsn(&node.dsn)?;
        conninfo.set("replication", "true")?;
        conninfo.set("application_name", "pg_ha doctor")?;
        pinned_settings::pin_connection(&mut conninfo)?;
        let parameters: Vec<(&str, &str)> = conninfo.iter().collect();
        let opened = Connection::open(&parameters, guc::connect_timeout(), InterruptMode::Interruptible);
        Ok(opened.err().map(|error| error.to_string()))
    };
    let error = connect().unwrap_or_else(|error| Some(error.to_string()));
    Check::new(
        format!("replication connection to \"{}\"", node.node_name),
        error.is_none(),
        error.map_or("accepted".to_owned(), |error| redacted(&error, &node.dsn)),
        "accepted",
        format!(
            "This member could not stream from \"{}\". That server needs a free walsender, and a line in pg_hba.conf for \
             the database \"replication\", the role of its DSN and this member's address. {PUT_BACK}",
            node.node_name
        ),
    )
}

/// Checks `pg_hba.conf` as it is on disk. A failover reloads it.
pub(super) fn hba_file(local: &Node) -> SqlResult<Check> {
    let conninfo = parse_dsn(&local.dsn)?;
    // A group, a pattern or a DSN without a role may match. The connections show whether it does.
    let problem = spi::read_one(
        "SELECT coalesce(min(format('line %s: %s', line_number, error)) FILTER (WHERE error IS NOT NULL), \
                         CASE WHEN count(*) FILTER (WHERE 'replication' = ANY (database) AND auth_method <> 'reject' \
                                                      AND (type <> 'local' OR $2 ~ '^([/@]|$)') \
                                                      AND EXISTS (SELECT FROM unnest(user_name) u \
                                                                   WHERE u IN ('all', $1) OR u ~ '^[+/]' OR $1 = '')) = 0 \
                              THEN 'no line admits the members to \"replication\"' END, '') \
           FROM pg_hba_file_rules",
        &["user", "host"].map(|keyword| conninfo.get(keyword).unwrap_or_default().to_owned().into()),
        |row| row.get::<String>(1),
    )?
    .filter(|problem| !problem.is_empty());
    Ok(Check::new(
        "pg_hba.conf",
        problem.is_none(),
        problem.unwrap_or_else(|| "has a line for replication".to_owned()),
        "no errors, and a line for replication",
        format!(
            "Correct the file and reload the configuration. {PUT_BACK} If a tool writes the file, add them to its template."
        ),
    ))
}

/// Answers [`Topic::Profile`].
pub(crate) fn respond() -> SqlResult<Value> {
    Ok(json!(Exchanged(profile()?)))
}

fn profile() -> SqlResult<Profile> {
    let mut profile = Profile::default();
    let files = config::read_files().values;
    let names: Vec<String> = SETTINGS.iter().map(ToString::to_string).collect();
    // This session's own values hide the server's, which then have to be taken from the files.
    let settings = spi::read(
        "SELECT lower(name), coalesce(boot_val, ''), \
                CASE WHEN source IN ('default', 'environment variable', 'configuration file', 'command line', 'override') \
                     THEN current_setting(name) END \
           FROM pg_settings WHERE lower(name) = ANY ($1)",
        &[names.into()],
        columns!(String, String, Option<String>),
    )?;
    for (name, default, value) in settings {
        let value = value.or_else(|| files.get(&name).cloned()).unwrap_or(default);
        profile.values.insert(name, value);
    }
    let pair = |row: &spi::Row<'_>| Ok((row.get::<String>(1)?, row.get::<String>(2)?));
    profile.values.extend(spi::read(
        "SELECT 'the collation version', coalesce(pg_database_collation_actual_version(oid), '') \
           FROM pg_database WHERE datname = current_database()",
        &[],
        pair,
    )?);
    add_rules(&mut profile)?;
    Ok(profile)
}

/// The members' own rules are tested by connecting.
fn add_rules(profile: &mut Profile) -> SqlResult<()> {
    let rules = spi::read(
        "SELECT format('pg_hba.conf rule \"%s\"', concat_ws(' ', type, d, u, address, netmask, auth_method)), \
                auth_method = 'reject', \
                array_to_string(ARRAY(SELECT o FROM unnest(options) o WHERE o !~ '^(ldapbindpasswd|radiussecrets)='), ' ') \
           FROM pg_hba_file_rules() WITH ORDINALITY r, unnest(database) d, unnest(user_name) u \
          WHERE error IS NULL AND type <> 'local' AND d <> 'replication' AND u <> session_user ORDER BY ordinality",
        &[],
        columns!(String, bool, String),
    )?;
    for (rule, rejects, options) in rules {
        if rejects {
            let name = format!("the number of rules that admit before {rule}");
            profile
                .values
                .entry(name)
                .or_insert(profile.admissions.len().to_string());
            profile.rejections.insert(rule);
        } else {
            profile
                .values
                .entry(format!("the option list of {rule}"))
                .or_insert(options);
            profile.admissions.insert(rule);
        }
    }
    Ok(())
}

fn fetch_profile(member: &MemberInfo) -> SqlResult<Profile> {
    let mut peer = Peer::connect(&member.dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    let Exchanged(profile) = Topic::Profile.ask(&mut peer, true)?;
    Ok(profile)
}

/// Compares each standby's profile with that of this primary. A member that cannot be asked has another finding.
pub(super) fn same_for_clients(members: &[MemberInfo]) -> Vec<Check> {
    let profile_of = |member: &MemberInfo| fetch_profile(member).ok();
    // Through its DSN, so that the caller's session does not colour the result.
    let Some(own) = members.iter().find(|member| member.is_local).and_then(profile_of) else {
        return Vec::new();
    };
    let standbys = members
        .iter()
        .filter(|member| member.responds && !member.is_witness);
    standbys
        .filter_map(|member| {
            let profile = profile_of(member)?;
            let mut hint =
                "Clients would notice this after a failover. Make the members alike; \"pg_ha config set\" \
                            changes a setting on all of them."
                    .to_owned();
            if own.admissions != profile.admissions || own.rejections != profile.rejections {
                hint = format!("{hint} {SHARE_RULES}");
            }
            let mut differences = own.differences(&profile);
            if differences.len() > SHOWN {
                let more = differences.split_off(SHOWN).len();
                differences.push(format!("and {more} more"));
            }
            Some(Check::new(
                format!("member \"{}\": same for clients", member.name),
                differences.is_empty(),
                if differences.is_empty() {
                    "equal".to_owned()
                } else {
                    differences.join("; ")
                },
                "the primary's client settings and access rules",
                hint,
            ))
        })
        .collect()
}
