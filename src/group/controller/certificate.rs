//! The renewal of this member's certificate. The controller does it because every server has one, also a witness.

use std::time::{Duration, Instant};

use pg_ha_model::Conninfo;

use super::View;
use super::log_throttle::log_once;
use crate::group::restart;
use crate::node::tls;
use crate::pg::bgworker;

const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct RenewalTask {
    /// When the certificate was last checked, and after how many reloads: one may have changed `ha.tls_names`.
    checked: Option<(Instant, u64)>,
}

impl RenewalTask {
    pub(super) fn step(&mut self, view: &View) {
        let reloads = bgworker::reloads();
        if self
            .checked
            .is_some_and(|(at, seen)| at.elapsed() < INTERVAL && seen == reloads)
        {
            return;
        }
        self.checked = Some((Instant::now(), reloads));
        match tls::renew(&own_hosts(view).unwrap_or_default(), false, Duration::ZERO) {
            Ok(true) => restart::reload(),
            Ok(false) => {}
            Err(error) => log_once(format!("could not renew this server's certificate: {error}")),
        }
    }
}

/// The names by which the other members reach this one.
fn own_hosts(view: &View) -> Option<Vec<String>> {
    let member = view.state()?.members.get(&view.local.as_ref()?.me.node)?;
    let dsn = Conninfo::parse(&member.dsn).ok()?;
    Some(dsn.get("host")?.split(',').map(str::to_owned).collect())
}
