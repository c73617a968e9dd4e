//! The renewal of this member's certificate, and the reload after the user has renewed one. The controller does both
//! because every server has one, also a witness.

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use pg_ha_model::Conninfo;

use super::View;
use super::log_throttle::log_once;
use crate::group::restart;
use crate::node::{release, tls};
use crate::pg::error::SqlResult;
use crate::pg::{self, bgworker, server, ssl};

const INTERVAL: Duration = Duration::from_secs(60);
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const FILE_SETTINGS: [&str; 4] = ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file"];

#[derive(Default)]
pub(super) struct RenewalTask {
    /// When the certificate was last checked, and after how many reloads: one may have changed `ha.tls_names`.
    checked: Option<(Instant, u64)>,
    /// The group lets its members keep their keys outside the data directory.
    may_move: bool,
    /// The index of the group's log at the last step.
    applied: Option<u64>,
    /// When the user's files were last checked, after how many reloads, and what they were like then.
    watched: Option<(Instant, u64, Vec<Stamp>)>,
}

impl RenewalTask {
    pub(super) fn step(&mut self, view: &View) {
        let reloads = bgworker::reloads();
        self.watch(reloads);
        let applied = view.local.as_ref().map(|local| local.core.consensus().applied());
        let has_applied = std::mem::replace(&mut self.applied, applied) != applied;
        let is_news = has_applied && !self.may_move && release::is_group_updated();
        if !is_news
            && self
                .checked
                .is_some_and(|(at, seen)| at.elapsed() < INTERVAL && seen == reloads)
        {
            return;
        }
        self.checked = Some((Instant::now(), reloads));
        self.may_move = release::is_group_updated();
        match renew(view, self.may_move) {
            Ok(true) => restart::reload(),
            Ok(false) => {}
            Err(error) => log_once(format!("could not renew this server's certificate: {error}")),
        }
    }

    /// Reloads when the user's files have changed and fit together, and notes the certificate that each reload takes.
    fn watch(&mut self, reloads: u64) {
        if (self.watched.as_ref())
            .is_some_and(|(at, seen, _)| at.elapsed() < WATCH_INTERVAL && *seen == reloads)
        {
            return;
        }
        let stamps = stamps();
        let would_load = || stamps.is_empty() || ssl::files_would_load();
        let (is_loaded, has_changed) = match &self.watched {
            None => {
                let loaded_at = pg::unix_time(server::reloaded_at());
                let has_changed = stamps.iter().any(|stamp| stamp.changed_at > loaded_at);
                // After a reload, this is not the first controller, and the postmaster may have rejected the files.
                let is_first = server::reloaded_at() <= server::started_at();
                (!has_changed && (is_first || would_load()), has_changed)
            }
            Some((_, seen, _)) if *seen != reloads => (would_load(), false),
            Some((.., known)) => (false, *known != stamps),
        };
        if is_loaded && let Err(error) = tls::note_loaded() {
            log_once(format!("could not note the loaded certificate: {error}"));
        }
        if has_changed && would_load() {
            pgrx::log!("pg_ha: reloading the configuration, because the TLS files have changed");
            restart::reload();
        }
        self.watched = Some((Instant::now(), reloads, stamps));
    }
}

/// Returns whether a reload is needed.
fn renew(view: &View, may_move: bool) -> SqlResult<bool> {
    if may_move && tls::files().authority().is_ok_and(|found| found.is_some()) {
        tls::key::prepare_move()?;
    }
    let is_renewed = tls::renew(&own_hosts(view).unwrap_or_default(), false, Duration::ZERO)?;
    Ok(tls::name_key()? || is_renewed)
}

/// What differs when a file was written or replaced. Zero for one that is missing.
#[derive(Default, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    /// In microseconds since 1970.
    changed_at: i64,
}

/// The stamps of the TLS files that pg_ha does not keep.
fn stamps() -> Vec<Stamp> {
    let files = FILE_SETTINGS.into_iter().filter_map(tls::configured_file);
    let stamp = |found: std::fs::Metadata| Stamp {
        inode: found.ino(),
        changed_at: found.ctime() * 1_000_000 + found.ctime_nsec() / 1000,
    };
    files
        .filter(|file| *file != tls::files().server_file() && !file.ends_with(pg_ha_tls::KEY_NAME))
        .map(|file| file.metadata().map(stamp).unwrap_or_default())
        .collect()
}

/// The names by which the other members reach this one.
fn own_hosts(view: &View) -> Option<Vec<String>> {
    let member = view.state()?.members.get(&view.local.as_ref()?.me.node)?;
    let dsn = Conninfo::parse(&member.dsn).ok()?;
    Some(dsn.get("host")?.split(',').map(str::to_owned).collect())
}
