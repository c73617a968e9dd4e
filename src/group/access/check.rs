//! The check of new access rules: this server must load them, the nodes must still reach each other, and the caller must
//! still be admitted.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};

use pg_ha_config::access::admission::Login;
use pg_ha_config::access::{ENTRY, Network, Rule, file, rules};
use pg_ha_model::Conninfo;
use pg_ha_model::group::Entries;

use super::{databases, has_tls, invalid, own_lines, read_file, stored};
use crate::group::document::survey::{self, Proposal};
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

/// The addresses of host names, and the names of addresses. Each is looked up once.
#[derive(Default)]
struct Hosts {
    addresses: BTreeMap<String, Vec<IpAddr>>,
    /// None while no rule has a host name, and so no name matters.
    names: Option<BTreeMap<IpAddr, Option<String>>>,
}

/// The addresses of a host; none if its name is unknown.
pub(crate) fn resolve(name: &str) -> Vec<IpAddr> {
    server::check_for_interrupts();
    let found = (name, 0_u16).to_socket_addrs();
    found.into_iter().flatten().map(|it| it.ip()).collect()
}

impl Hosts {
    fn resolve(&mut self, name: &str) -> Vec<IpAddr> {
        self.addresses
            .entry(name.to_owned())
            .or_insert_with(|| resolve(name))
            .clone()
    }

    /// As the server finds it: by the address, and only if it leads back there.
    fn names_of(&mut self, address: IpAddr) -> Vec<String> {
        let look_up = || hba::host_name(address).filter(|name| resolve(name).contains(&address));
        let name = self
            .names
            .as_mut()
            .and_then(|names| names.entry(address).or_insert_with(look_up).clone());
        name.into_iter().collect()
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
    let sessions = spi::read(SESSIONS, &[role.into()], columns!(String, bool))?;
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
fn caller_login(hosts: &mut Hosts) -> SqlResult<Option<Login>> {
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
    report!(
        ERRCODE_INVALID_PARAMETER_VALUE,
        "the access rules would cut {whom} off"
    )
    .detail(format!(
        "Role \"{}\" might no longer be admitted to \"{database}\" from {}. Nothing was changed.",
        login.role, login.address
    ))
}

/// The logins of all nodes that this member knows.
fn all_logins(databases: &[String], hosts: &mut Hosts) -> SqlResult<Vec<Login>> {
    let members = request::members()?;
    let is_witness = members.iter().any(|member| member.is_local && member.is_witness);
    let nodes = if is_witness { Vec::new() } else { catalog::all()? };
    let others = nodes
        .into_iter()
        .filter(|node| node.kind != "former")
        .map(|node| node.dsn);
    let mut dsns = Vec::from_iter(members.into_iter().map(|member| member.dsn).chain(others));
    dsns.sort();
    dsns.dedup();
    let mut logins = Vec::new();
    for dsn in dsns.iter().filter_map(|dsn| Conninfo::parse(dsn).ok()) {
        logins.extend(node_logins(&dsn, databases, hosts)?);
    }
    Ok(logins)
}

/// From where the nodes connect, and the addresses of these further hosts.
pub(crate) fn node_addresses<'a>(further: impl Iterator<Item = &'a str>) -> SqlResult<Vec<Network>> {
    let logins = all_logins(&[], &mut Hosts::default())?;
    let mut addresses = Vec::from_iter(
        logins
            .iter()
            .map(|login| login.address)
            .chain(further.flat_map(resolve)),
    );
    addresses.sort();
    addresses.dedup();
    Ok(addresses.into_iter().map(Network::only).collect())
}

/// `before` and `after` are all rules of this member's file.
fn check_logins(before: &[Rule], after: &[Rule], new: &[Rule], databases: &[String]) -> SqlResult<()> {
    let present = stored().unwrap_or_else(own_lines);
    let has_names = before.iter().chain(&present).chain(new).any(Rule::has_host_name);
    let mut hosts = Hosts {
        names: has_names.then(BTreeMap::new),
        ..Hosts::default()
    };
    for login in all_logins(databases, &mut hosts)? {
        // Another member need not have this one's own lines.
        if login.is_cut_off(before, after) || login.is_cut_off(&present, new) {
            let report = cut_off("the members", &login).hint("Put a rule for that role and address first.");
            return Err(match login.host_names.first() {
                Some(name) => report.more_detail(&format!(
                    "The only host name that matches that address is \"{name}\"."
                )),
                None => report,
            });
        }
    }
    match caller_login(&mut hosts)?.filter(|login| login.is_cut_off(before, after)) {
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
    let report = report!(
        ERRCODE_CONFIG_FILE_ERROR,
        "this server would not load its pg_hba.conf"
    )
    .detail(sentence(&error.message))
    .hint("Correct the file; pg_hba_file_rules shows the line. Nothing was changed.");
    Err(report.into())
}

pub(crate) fn run(new: &[Rule]) -> Result<(), Refusal> {
    if let Err(error) = Entries::of([(ENTRY.to_owned(), rules::text(new))]) {
        let report = report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "too many access rules")
            .detail(sentence(&error.to_string()))
            .hint("Put several databases or roles into one rule, or name a group of roles.");
        return Err(report.into());
    }
    let before = present_text()?;
    let after = file::with_rules(&before, new);
    check_syntax(&after, new)?;
    let databases = databases()?;
    check_logins(
        &file::all_rules(&before),
        &file::all_rules(&after),
        new,
        &databases,
    )?;
    // Each member has its own resolver.
    if new.iter().any(Rule::has_host_name) {
        for member in request::members()?.iter().filter(|member| !member.is_local) {
            let proposal = Proposal {
                rules: Some(new.to_vec()),
                databases: databases.clone(),
                ..Proposal::default()
            };
            survey::propose(member, proposal)?;
        }
    }
    Ok(())
}

fn present_text() -> SqlResult<String> {
    read_file().map_err(|error| Report::io(error).prefixed("could not read pg_hba.conf"))
}

/// Checks the logins at this member, if it had the group's `new` rules and not these `lines` of its own.
pub(crate) fn on_member(new: Option<&[Rule]>, lines: &[Rule], databases: &[String]) -> SqlResult<()> {
    let before = present_text()?;
    let new = new.map_or_else(|| stored().unwrap_or_else(own_lines), <[Rule]>::to_vec);
    let after = file::commented_out(&file::with_rules(&before, &new), lines);
    check_logins(
        &file::all_rules(&before),
        &file::all_rules(&after),
        &new,
        databases,
    )
}
