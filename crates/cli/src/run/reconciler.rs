//! The reconciler: a thread that puts into effect those variables that need a running server, and reports the ones that
//! are not in effect: in the log, and in the file `findings`, which `ha.doctor()` reads.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use super::backups::{self, BackupTask};
use super::document::{self, DocumentTask};
use super::log::{self, log};
use super::logins::{self, LoginTask};
use super::member::{Member, Role};
use super::record::Record;
use super::volume::Volume;
use super::{access, certificate, monitor, notices, registration, sites};
use crate::cluster::connection::Connection;
use crate::cluster::release;
use crate::cluster::session::Session;
use crate::host::directory;
use crate::host::server::Server;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

const INTERVAL: Duration = Duration::from_secs(2);
/// While the server is not up, or does not know its role yet.
const CONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// The record's key for `PG_HA_REGION`.
const REGION: &str = "region";
const STATUS: &str = "SELECT role, state FROM ha.status WHERE is_local";

pub(super) fn start(member: &Arc<Member>, volume: &Volume) {
    let reconciler = Reconciler {
        member: Arc::clone(member),
        server: volume.server(),
        record: volume.record.clone(),
        file: volume.run_directory.join("findings"),
        superuser: LoginTask::default(),
        owner: LoginTask::default(),
        backups: BackupTask::default(),
        document: DocumentTask::default(),
        settled: BTreeSet::new(),
        failures: BTreeMap::new(),
        reported: BTreeSet::new(),
    };
    let _missing = std::fs::remove_file(&reconciler.file);
    std::thread::spawn(move || reconciler.run());
}

struct Reconciler {
    member: Arc<Member>,
    server: Server,
    record: Record,
    file: PathBuf,
    superuser: LoginTask,
    owner: LoginTask,
    backups: BackupTask,
    document: DocumentTask,
    /// The variables that need no further look until the next start.
    settled: BTreeSet<&'static str>,
    /// The variables that were not in effect in the last round.
    failures: BTreeMap<&'static str, Error>,
    /// The warnings of that round.
    reported: BTreeSet<String>,
}

impl Reconciler {
    fn run(mut self) {
        let mut connection = None;
        loop {
            connection = connection.or_else(|| monitor::connect(&self.member, &self.server).ok());
            let round = connection.as_ref().map(|connection| self.round(connection));
            let has_run = matches!(round, Some(Ok(true) | Err(_)));
            connection = connection.filter(|_| matches!(round, Some(Ok(_))));
            std::thread::sleep(if has_run { INTERVAL } else { CONNECT_INTERVAL });
        }
    }

    /// Returns false if the server does not know its role yet.
    fn round(&mut self, own: &Connection) -> Result<bool> {
        let rows = own.query(STATUS, &[])?;
        let Some(status) = rows.iter().next() else {
            return Ok(false);
        };
        let is_primary = status.text("role") == "primary" && status.text("state") == "running";
        let (member, record) = (&*self.member, &self.record);
        let is_witness = member.role == Role::Witness;
        let password = self
            .superuser
            .step(member, &member.superuser, record, own, is_primary || is_witness);
        let mut results = vec![("POSTGRES_PASSWORD", password)];
        let mut once = |variable, step: &dyn Fn() -> Result<()>| {
            if !self.settled.contains(variable) && !(is_groups(variable) && member.has_in_file(variable)) {
                let result = step();
                self.settled.extend(result.is_ok().then_some(variable));
                results.push((variable, result));
            }
        };
        if is_primary {
            once("PG_HA_HOST", &|| registration::leave_localhost(member, own));
        }
        once("PG_HA_SETTINGS", &|| {
            certificate::announce(member, record, own, || primary(member))
                .map_err(|error| error.within("could not tell the other nodes of the new certificate"))
        });
        once("PG_HA_ALLOW", &|| access::reconcile(member, record, own));
        once("PG_HA_REGION", &|| set_region(member, record));
        for (setting, declared) in sites::SETTINGS.iter().zip(&member.site_settings) {
            once(setting.variable, &|| {
                setting.apply(declared.as_deref(), record, || primary(member))
            });
        }
        once("PG_HA_PEERS", &|| notices::unlisted_members(member, own));
        if !is_witness {
            once("POSTGRES_DB", &|| require_database(member, own));
        }
        if member.has_in_file("PG_HA_BACKUP_TO") {
            results.push(("PG_HA_BACKUP_TO", backups::forget(record)));
        } else if !is_witness {
            let outcome = self
                .backups
                .step(member.backups.as_ref(), record, own, is_primary);
            results.push(("PG_HA_BACKUP_TO", outcome));
        }
        if let Some(file) = member.file.as_ref().filter(|_| !is_witness) {
            results.push((
                document::VARIABLE,
                self.document.step(file, record, || primary(member)),
            ));
        }
        if let Some(owner) = member.owner.as_ref().filter(|_| !is_witness) {
            results.push((
                "PG_HA_OWNER",
                self.owner.step(member, owner, record, own, is_primary),
            ));
        }
        let mut warnings = notices::overridden_settings(own)?;
        warnings.extend(notices::founding_changes(member, record)?);
        let failures = results
            .into_iter()
            .filter_map(|(variable, result)| Some((variable, result.err()?)));
        self.report(failures.collect(), warnings).map(|()| true)
    }

    /// A failure counts from its second round on, since the primary may be about to apply the same variable.
    fn report(
        &mut self,
        failures: BTreeMap<&'static str, Error>,
        mut warnings: BTreeSet<String>,
    ) -> Result<()> {
        let mut findings = Vec::new();
        for (variable, error) in failures
            .iter()
            .filter(|(variable, _)| self.failures.contains_key(*variable))
        {
            warnings.insert(format!("{variable} is not in effect: {}", log::describe(error)));
            let hint = error.hint.as_deref().unwrap_or("See the container's log.");
            findings.push(json!({"variable": variable, "found": error.message, "hint": hint}));
        }
        warnings
            .difference(&self.reported)
            .for_each(|text| output::warn(text));
        (self.failures, self.reported) = (failures, warnings);
        directory::edit_file(&self.file, |_| json!(findings).to_string())
    }
}

/// Whether a variable changes what the group stores, as a document's plan does.
fn is_groups(variable: &str) -> bool {
    variable == "PG_HA_REGION" || sites::SETTINGS.iter().any(|setting| setting.variable == variable)
}

/// A session with the group's primary. A new password may not be in effect yet.
fn primary(member: &Member) -> Result<Session> {
    let members = [
        std::slice::from_ref(&member.address),
        &member.other_peers(),
        &member.standby_of,
    ]
    .concat();
    let saved = logins::saved(member).map(|password| member.superuser.with_password(password));
    let session = saved.and_then(|login| login.group_session(&members).ok());
    session
        .map_or_else(|| member.superuser.group_session(&members), Ok)?
        .into_primary()
}

/// Sets the region, but only after a change of the variable, so that one from `ha.node_set()` stays.
fn set_region(member: &Member, record: &Record) -> Result<()> {
    if record.get(REGION) == member.region {
        return Ok(());
    }
    let primary = primary(member)?.connection;
    let sql = "SELECT FROM ha.nodes WHERE node_name = $1 AND region IS NOT DISTINCT FROM $2";
    if !primary.exists(sql, &[&member.name, &member.region])? {
        primary.execute(
            &release::with_consent(&primary, "ha.node_set", "$1, 'region', $2")?,
            &[&member.name, &member.region],
        )?;
        log("the node's region was changed");
    }
    record.set(REGION, member.region.as_deref())
}

fn require_database(member: &Member, own: &Connection) -> Result<()> {
    if own.replicated_databases().contains(&member.database) {
        Ok(())
    } else {
        Err(Error::new(format!(
            "the group's database is \"{}\", not \"{}\"",
            own.database(),
            member.database
        ))
        .hint("Set the variable back, or add that database with \"pg_ha database add\"."))
    }
}
