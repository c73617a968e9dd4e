//! The check of a change of parameters: this server must still start, and the members must still reach each other. The
//! session that sets a parameter makes it, and so does each member before it writes its file.

use pg_ha_model::Conninfo;
use pg_ha_model::parameter::needs::{Needs, Values};

use crate::group::trial::Trial;
use crate::guc;
use crate::node::peer::connection::{PeerError, parse_dsn};
use crate::pg::error::SqlResult;
use crate::pg::libpq::{Connection, InterruptMode};
use crate::pg::{pinned_settings, root_certificate, server, spi};
use crate::shmem::databases;
use crate::shmem::mailbox::request::MemberInfo;

/// A prepared check. Running it calls nothing of PostgreSQL, so it can be done in a thread.
pub(crate) struct ChangeCheck {
    trial: Trial,
    needs: Needs,
    names: Vec<String>,
    current: Values,
}

impl ChangeCheck {
    pub(crate) fn new(changes: &[(&str, Option<&str>)], needs: Needs) -> ChangeCheck {
        let inputs = changes.iter().flat_map(|(name, _)| needs.inputs(name));
        let current = inputs.filter_map(|name| Some((name.to_owned(), server::setting(name)?)));
        ChangeCheck {
            trial: Trial::new(changes),
            names: changes.iter().map(|(name, _)| (*name).to_owned()).collect(),
            current: current.collect(),
            needs,
        }
    }

    /// The error is a clause for a message.
    pub(crate) fn run(&self) -> Result<(), String> {
        let fails = |error: String| format!("the server would not start: {error}");
        let mut next = Values::new();
        for name in self.current.keys() {
            next.insert(name.clone(), self.trial.show(name).map_err(fails)?);
        }
        for name in &self.names {
            self.needs
                .check(name, &self.current, &next)
                .map_err(|must| format!("for pg_ha, parameter \"{name}\" must {must}"))?;
        }
        self.trial.run().map_err(fails)
    }
}

/// What any process can tell of the needs of a group with these DSNs, without a database or a connection.
pub(crate) fn known_needs<'a>(dsns: impl ExactSizeIterator<Item = &'a str>) -> Needs {
    let of_databases: usize = databases::all()
        .map(|database| 1 + 2 * database.subscription_count())
        .sum();
    let parse = |dsn: &str| {
        let mut conninfo = Conninfo::parse(dsn).ok()?;
        if let Ok(mode) = std::env::var("PGSSLMODE") {
            conninfo.set_default("sslmode", &mode).ok()?;
        }
        Some(conninfo)
    };
    Needs {
        members: dsns.len(),
        slots: std::fs::read_dir(server::data_directory().join("pg_replslot")).map_or(0, Iterator::count),
        // The controller and PostgreSQL's launcher, the router's agent, and each database's supervisor and subscriptions.
        workers: 2 + usize::from(guc::router_is_wanted()) + of_databases,
        dsns: dsns.filter_map(parse).collect(),
        ..Needs::default()
    }
}

/// All needs that bear on these parameters, for a session.
pub(super) fn needs(names: &[&str], members: &[MemberInfo]) -> SqlResult<Needs> {
    let mut needs = known_needs(members.iter().map(|member| member.dsn.as_str()));
    let count = |query: &str| spi::read(query, &[], |_| Ok(())).map(|rows| rows.len());
    needs.prepared = count("SELECT FROM pg_catalog.pg_prepared_xacts")?;
    if names.contains(&"max_active_replication_origins")
        || server::setting("max_active_replication_origins").is_none()
    {
        needs.origins = count("SELECT FROM pg_catalog.pg_replication_origin")?;
    }
    if names.iter().any(|name| name.starts_with("ssl"))
        && server::setting("ssl").is_some_and(|value| value == "on")
    {
        let answers = |member: &&MemberInfo| !member.dsn.is_empty() && (member.is_local || member.responds);
        let mut running = members.iter().filter(answers).filter(|member| !member.is_witness);
        needs.rejects_clear_text = !needs.requires_tls() && running.any(|member| !admits_clear_text(member));
        // With pg_ha's root, a member that has another certificate stops verifying.
        let has_own_root = |dsn: &Conninfo| {
            let verifies = dsn.get("sslmode").is_some_and(|mode| mode.starts_with("verify"));
            dsn.get("sslrootcert").is_some() || verifies && root_certificate::path().is_none()
        };
        let has_certificate = |dsn: &Conninfo| {
            dsn.get("sslcert").is_some() || dsn.get("password").or(dsn.get("passfile")).is_none()
        };
        needs.verifies_servers = needs.dsns.iter().any(has_own_root);
        needs.verifies_clients = needs.dsns.iter().any(has_certificate)
            && server::setting("ssl_ca_file").is_some_and(|file| !file.is_empty());
    }
    Ok(needs)
}

/// Whether a member's `pg_hba.conf` admits this one without TLS, to its database and for replication.
fn admits_clear_text(member: &MemberInfo) -> bool {
    let connect = |replication: &str| -> Result<bool, PeerError> {
        let mut conninfo = parse_dsn(&member.dsn)?;
        conninfo.set("sslmode", "disable")?;
        conninfo.set("replication", replication)?;
        pinned_settings::pin_connection(&mut conninfo)?;
        let parameters: Vec<(&str, &str)> = conninfo.iter().collect();
        Ok(Connection::open(&parameters, guc::connect_timeout(), InterruptMode::Interruptible).is_ok())
    };
    ["false", "true"]
        .into_iter()
        .all(|replication| connect(replication).unwrap_or(false))
}
