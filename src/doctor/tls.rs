//! Checks on encryption: this server's certificates, and nodes on other hosts that connect in clear text.

use std::collections::BTreeSet;

use pg_ha_model::Conninfo;
use pg_ha_tls::{Certificate, DAY};

use crate::guc;
use crate::node::catalog::Node;
use crate::node::prerequisites::Check;
use crate::node::release;
use crate::node::tls::{self, InUse};
use crate::pg::error::SqlResult;
use crate::pg::spi;
use crate::pg::text::Text;

/// Tools that renew certificates, pg_ha among them, usually do so 30 days before the end.
const MIN_DAYS_LEFT: i64 = 14;

/// The roles and addresses of unencrypted sessions that may be other nodes'.
const CLEAR_SESSIONS: &str = "\
    SELECT DISTINCT a.usename::text, pg_catalog.host(a.client_addr) \
      FROM pg_catalog.pg_stat_activity a JOIN pg_catalog.pg_stat_ssl s USING (pid) \
           JOIN pg_catalog.pg_stat_gssapi g USING (pid) \
     WHERE NOT s.ssl AND NOT g.encrypted AND a.usename IS NOT NULL \
       AND NOT (a.client_addr <<= '127.0.0.0/8' OR a.client_addr = '::1') \
       AND (a.backend_type = 'walsender' OR a.application_name LIKE 'pg_ha%' AND a.application_name <> 'pg_ha command')";

pub(super) fn certificates() -> Vec<Check> {
    let used = tls::in_use();
    let root = used.iter().find(|used| used.kind == "root");
    let root = root.and_then(|root| root.certificate.as_ref().ok());
    used.iter().map(|used| certificate(used, root)).collect()
}

fn certificate(used: &InUse, root: Option<&Certificate>) -> Check {
    let (name, file) = (format!("{} certificate", used.kind), used.file.display());
    let wanted = format!("valid for at least {MIN_DAYS_LEFT} more days");
    let hint = match (used.kind, used.managed) {
        ("root", _) => "Check this server's clock. Otherwise see \"Replace the authority\" in the manual.",
        (_, true) if root.is_some() => {
            "pg_ha renews it within a minute, and the server log says why that fails. \"pg_ha tls enable\" repairs \
             the files."
        }
        (_, true) => "Run \"pg_ha tls enable\", which takes the authority from another member.",
        (_, false) => "Replace the certificate and its key, or let pg_ha do it: pg_ha tls enable --force",
    };
    let check = |ok, found: String, hint: &str| Check::new(&name, ok, found, &wanted, hint);
    let certificate = match &used.certificate {
        Ok(certificate) => certificate,
        Err(error) => return check(false, format!("could not read \"{file}\": {error}"), hint),
    };
    let (now, has_authority) = (
        tls::now(),
        tls::files().authority().is_ok_and(|found| found.is_some()),
    );
    let days = (certificate.not_after - now) / DAY;
    let is_own = used.kind == "server" && used.managed;
    let missing = guc::tls_names()
        .into_iter()
        .find(|name| !certificate.has_name(name));
    match missing.filter(|_| is_own) {
        _ if used.is_outdated => check(
            false,
            format!(
                "\"{file}\" has changed, but clients get the former certificate, which has {days} days left"
            ),
            "pg_ha reloads within seconds if the certificate and its key can be loaded. The server log says why they \
             cannot.",
        ),
        _ if certificate.not_after < now => check(false, format!("\"{file}\" has expired"), hint),
        _ if certificate.not_before > now => check(
            false,
            format!("\"{file}\" is not valid yet"),
            "Check this server's clock.",
        ),
        _ if is_own && !has_authority => check(
            false,
            format!("\"{file}\" cannot be renewed: the authority's key is missing or damaged"),
            "Run \"pg_ha tls enable\", which takes the authority from another member.",
        ),
        _ if is_own && !tls::files().is_usable() => check(
            false,
            format!(
                "the key in \"{}\" is damaged, or readable by others",
                tls::files().key_file().display()
            ),
            hint,
        ),
        _ if is_own && tls::files().is_key_exposed() && release::is_group_updated() => check(
            false,
            format!("\"{file}\" has the key too, which each backup copies"),
            "pg_ha moves it within a minute, and the server log says why that fails. It cannot while ssl_key_file is on \
             the server's command line.",
        ),
        _ if is_own && root.is_none() => check(
            false,
            "the root certificate beside it is missing or damaged".to_owned(),
            "pg_ha writes it again within a minute, or at a reload.",
        ),
        _ if is_own && !root.is_some_and(|root| certificate.is_signed_by(root)) => check(
            false,
            format!("\"{file}\" is from another authority, {}", certificate.issuer),
            hint,
        ),
        Some(name) if !pg_ha_tls::is_valid_name(&name) => check(
            false,
            format!("\"{file}\" lacks the name \"{name}\""),
            "Correct ha.tls_names: it takes host names and IP addresses, separated by commas.",
        ),
        _ => check(
            days >= MIN_DAYS_LEFT,
            format!("\"{file}\" has {days} days left"),
            hint,
        ),
    }
}

/// None unless pg_ha keeps this server's certificate, and there is another node.
pub(super) fn verification(local: &Node, known: &[Node]) -> Option<Check> {
    let is_managed = |used: &InUse| used.kind == "server" && used.managed;
    let dsn = Conninfo::parse(&local.dsn).ok()?;
    let mode = dsn.get("sslmode").unwrap_or("prefer");
    (known.len() > 1 && tls::in_use().iter().any(is_managed)).then(|| {
        Check::new(
            "certificate verification",
            mode.starts_with("verify"),
            format!("nodes connect to this one with sslmode={mode}"),
            "sslmode=verify-full",
            "Run \"pg_ha tls enable\", or repeat the \"pg_ha tls\" command that was interrupted.",
        )
    })
}

/// None if there is no other node. Each server checks the connections that it accepts.
pub(super) fn clear_text(local: &Node, known: &[Node]) -> SqlResult<Option<Check>> {
    if known.len() < 2 || guc::allows_clear_text() {
        return Ok(None);
    }
    let option = |node: &Node, keyword| Some(Conninfo::parse(&node.dsn).ok()?.get(keyword)?.to_owned());
    let roles: BTreeSet<String> = known.iter().filter_map(|node| option(node, "user")).collect();
    let own = option(local, "hostaddr").or_else(|| option(local, "host"));
    let sessions = spi::read(CLEAR_SESSIONS, &[], |row| {
        Ok((row.get::<Text>(1)?.0, row.get::<Text>(2)?.0))
    })?;
    let of_nodes = sessions.into_iter().filter(|(role, address)| {
        (roles.is_empty() || roles.contains(role)) && own.as_ref() != Some(address)
    });
    let addresses: BTreeSet<String> = of_nodes.map(|(_, address)| address).collect();
    Ok(Some(Check::new(
        "encryption",
        addresses.is_empty(),
        if addresses.is_empty() {
            "no clear text between hosts".to_owned()
        } else {
            format!(
                "nodes connect in clear text from {}",
                Vec::from_iter(addresses).join(", ")
            )
        },
        "no clear text between hosts",
        "Rows and the nodes' password can be read on the network. Run \"pg_ha tls enable\"; or set \
         ha.allow_clear_text if the network itself is encrypted.",
    )))
}
