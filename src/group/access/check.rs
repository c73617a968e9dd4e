//! The check of new access rules: this server must load them, the nodes must still reach each other, and the caller must
//! still be admitted.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};

use pg_ha_config::access::admission::Login;
use pg_ha_config::access::{ENTRY, Rule, file, rules};
use pg_ha_model::Conninfo;
use pg_ha_model::group::Entries;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::{databases, has_tls, invalid, own_lines, read_file, stored};
use crate::node::catalog;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::{hba, server, spi};
use crate::shmem::mailbox::request;

/// As `pg_hba.conf` counts them, and so without a superuser's.
const MEMBERSHIPS: &str = "\
    WITH RECURSIVE m (id) AS (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = $1 \
                              UNION SELECT roleid FROM pg_catalog.pg_auth_members JOIN m ON member = id) \
    SELECT pg_catalog.pg_get_userbyid(id)::text FROM m";

/// Behind NAT, nodes come from other addresses than those of their connection strings. A superuser may be anyone.
const SESSIONS: &str = "\
    SELECT pg_catalog.host(client_addr), client_dn IS NOT NULL \
      FROM pg_catalog.pg_stat_activity JOIN pg_catalog.pg_stat_ssl USING (pid) JOIN pg_catalog.pg_roles r ON r.oid = usesysid \
     WHERE usename = $1 AND client_addr IS NOT NULL AND NOT rolsuper";

const CALLER: &str = "\
    SELECT pg_catalog.host(pg_catalog.inet_client_addr()), session_user::text, pg_catalog.current_database()::text, \
           coalesce(ssl, false), client_dn IS NOT NULL \
      FROM (SELECT) one LEFT JOIN pg_catalog.pg_stat_ssl ON pid = pg_catalog.pg_backend_pid() \
     WHERE pg_catalog.inet_client_addr() IS NOT NULL";

/// Why rules are refused.
pub(crate) struct Refusal {
    /// The index of the rule at fault, if it is one.
    pub(crate) rule: Option<usize>,
    pub(crate) report: Report,
}

impl From<Report> for Refusal {
    fn from(report: Report) -> Refusal {
        Refusal { rule: None, report }
    }
}

/// The addresses of host names, each of which is looked up once.
#[derive(Default)]
struct Hosts(BTreeMap<String, Vec<IpAddr>>);

impl Hosts {
    fn resolve(&mut self, name: &str) -> Vec<IpAddr> {
        server::check_for_interrupts();
        let look_up = || {
            (name, 0_u16)
                .to_socket_addrs()
                .into_iter()
                .flatten()
                .map(|it| it.ip())
                .collect()
        };
        self.0.entry(name.to_owned()).or_insert_with(look_up).clone()
    }

    fn names_of(&self, address: IpAddr) -> Vec<String> {
        let known = self
            .0
            .iter()
            .filter(|(_, addresses)| addresses.contains(&address));
        known.map(|(name, _)| name.clone()).collect()
    }
}

fn memberships(role: &str) -> SqlResult<Vec<String>> {
    Ok(spi::read(MEMBERSHIPS, &[role.into()], |row| row.get(1))?)
}

/// The logins of a node with this connection string.
fn node_logins(dsn: &Conninfo, databases: &[String], hosts: &mut Hosts) -> SqlResult<Vec<Login>> {
    let Some(role) = dsn.get("user") else {
        return Ok(Vec::new());
    };
    let sessions = spi::read(SESSIONS, &[role.into()], |row| {
        Ok((row.get::<String>(1)?, row.get::<bool>(2)?))
    })?;
    let named = dsn
        .get("hostaddr")
        .or(dsn.get("host"))
        .unwrap_or_default()
        .split(',');
    let named = named.filter(|host| !host.is_empty() && !host.starts_with(['/', '@']));
    let mut addresses = Vec::from_iter(named.flat_map(|host| hosts.resolve(host)));
    addresses.extend(
        sessions
            .iter()
            .filter_map(|(address, _)| address.parse::<IpAddr>().ok()),
    );
    addresses.sort();
    addresses.dedup();
    let needs_scram = dsn.get("channel_binding") == Some("require");
    let encryptions = match dsn.get("sslmode").unwrap_or("prefer") {
        "disable" => vec![false],
        "allow" | "prefer" if !needs_scram => vec![false, has_tls()],
        _ => vec![true],
    };
    let memberships = memberships(role)?;
    let mut logins = Vec::new();
    for address in addresses {
        for database in databases.iter().cloned().map(Some).chain([None]) {
            logins.push(Login {
                address,
                host_names: hosts.names_of(address),
                role: role.to_owned(),
                memberships: memberships.clone(),
                database,
                encryptions: encryptions.clone(),
                has_certificate: dsn.get("sslcert").is_some() || sessions.iter().any(|session| session.1),
                needs_scram,
            });
        }
    }
    Ok(logins)
}

/// None for a caller on the Unix socket. One in clear text could come back with TLS.
fn caller_login(hosts: &Hosts) -> SqlResult<Option<Login>> {
    let caller = spi::read_one(CALLER, &[], |row| {
        let texts = [
            row.get::<String>(1)?,
            row.get::<String>(2)?,
            row.get::<String>(3)?,
        ];
        Ok((texts, row.get::<bool>(4)?, row.get::<bool>(5)?))
    })?;
    let Some(([address, role, database], is_encrypted, has_certificate)) = caller else {
        return Ok(None);
    };
    let Ok(address) = address.parse() else {
        return Ok(None);
    };
    Ok(Some(Login {
        address,
        host_names: hosts.names_of(address),
        memberships: memberships(&role)?,
        role,
        database: Some(database),
        encryptions: vec![is_encrypted, has_tls()],
        has_certificate,
        needs_scram: false,
    }))
}

fn cut_off(whom: &str, login: &Login) -> Report {
    let database = login.database.as_deref().unwrap_or("replication");
    Report::new(
        Code::ERRCODE_INVALID_PARAMETER_VALUE,
        format!("the access rules would cut {whom} off"),
    )
    .detail(format!(
        "Role \"{}\" might no longer be admitted to \"{database}\" from {}. Nothing was changed.",
        login.role, login.address
    ))
}

/// `before` and `after` are all rules of this member's file.
fn check_logins(before: &[Rule], after: &[Rule], new: &[Rule]) -> SqlResult<()> {
    let present = stored().unwrap_or_else(own_lines);
    let mut hosts = Hosts::default();
    for rule in before.iter().chain(&present).chain(new) {
        let is_name = rule.address.starts_with(char::is_alphanumeric) && rule.network().is_none();
        if is_name && !["all", "samehost", "samenet"].contains(&rule.address.as_str()) {
            hosts.resolve(&rule.address);
        }
    }
    let others = catalog::all()?
        .into_iter()
        .filter(|node| node.kind != "former")
        .map(|node| node.dsn);
    let mut dsns = Vec::from_iter(
        request::members()?
            .into_iter()
            .map(|member| member.dsn)
            .chain(others),
    );
    dsns.sort();
    dsns.dedup();
    let databases = databases()?;
    for dsn in dsns.iter().filter_map(|dsn| Conninfo::parse(dsn).ok()) {
        for login in node_logins(&dsn, &databases, &mut hosts)? {
            // Another member need not have this one's own lines.
            if login.is_cut_off(before, after) || login.is_cut_off(&present, new) {
                return Err(
                    cut_off("the members", &login).hint("Put a rule for that role and address first.")
                );
            }
        }
    }
    match caller_login(&hosts)?.filter(|login| login.is_cut_off(before, after)) {
        Some(login) => Err(cut_off("this session's client", &login)
            .hint("If you mean it, make the change on a member, through its Unix socket.")),
        None => Ok(()),
    }
}

fn check_syntax(text: &str, new: &[Rule]) -> Result<(), Refusal> {
    let Err(error) = hba::check(text) else {
        return Ok(());
    };
    let lines = file::lines(text);
    let line = lines.iter().find(|line| Some(line.number) == error.line);
    let culprit = line.and_then(file::Line::rule);
    if let Some(index) = new.iter().position(|rule| Some(rule) == culprit.as_ref()) {
        return Err(Refusal {
            rule: Some(index),
            report: invalid(error.message),
        });
    }
    let report = Report::new(
        Code::ERRCODE_CONFIG_FILE_ERROR,
        "this server would not load its pg_hba.conf",
    )
    .detail(sentence(&error.message))
    .hint("Correct the file; pg_hba_file_rules shows the line. Nothing was changed.");
    Err(report.into())
}

pub(crate) fn run(new: &[Rule]) -> Result<(), Refusal> {
    if let Err(error) = Entries::of([(ENTRY.to_owned(), rules::text(new))]) {
        let report = Report::new(Code::ERRCODE_PROGRAM_LIMIT_EXCEEDED, "too many access rules")
            .detail(sentence(&error.to_string()))
            .hint("Put several databases or roles into one rule, or name a group of roles.");
        return Err(report.into());
    }
    let before = read_file().map_err(|error| Report::io(error).prefixed("could not read pg_hba.conf"))?;
    let after = file::with_rules(&before, new);
    check_syntax(&after, new)?;
    Ok(check_logins(
        &file::all_rules(&before),
        &file::all_rules(&after),
        new,
    )?)
}
