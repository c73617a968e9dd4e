//! Health checks with Patroni's paths and meaning. Each answers 200 or 503.

use std::time::Duration;

use pg_ha_model::units::read_loose_size;

use super::observed::Snapshot;
use super::patroni;
use super::request::Request;

/// `/liveness` fails when the controller has been silent for this long. It is Patroni's default `ttl`.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_READINESS_LAG: u64 = 1 << 20;

fn status(passes: bool) -> u16 {
    if passes { 200 } else { 503 }
}

/// The probes for Kubernetes; None for any other path.
pub(super) fn probe(request: &Request, snapshot: &Snapshot) -> Option<u16> {
    let passes = match request.path.as_str() {
        "/liveness" => {
            let silence = snapshot.now.saturating_sub(snapshot.server.controller_seen_at);
            // A server that restarts or is being rewound has no agent, and must not be killed.
            snapshot.age.is_none()
                || snapshot.topology.paused
                || silence < LIVENESS_TIMEOUT.as_micros() as i64
        }
        "/readiness" => {
            let limit = request
                .parameter("lag")
                .and_then(read_loose_size)
                .unwrap_or(DEFAULT_READINESS_LAG);
            let lag = match request.parameter("mode") {
                Some("write") => patroni::receive_lag(&snapshot.local),
                _ => snapshot.local.lag_bytes,
            };
            let is_witness = snapshot.is_up() && patroni::role(snapshot) == "witness";
            snapshot.is_primary()
                || is_witness
                || snapshot.is_streaming() && lag.is_some_and(|lag| lag <= limit)
        }
        _ => return None,
    };
    Some(status(passes))
}

/// The role checks. An unknown path fails, as in Patroni.
pub(super) fn role(request: &Request, snapshot: &Snapshot) -> u16 {
    let (primary, replica) = (snapshot.is_primary(), is_good_replica(request, snapshot));
    let in_set = |sync_state: &str| replica && snapshot.local.sync_state == sync_state;
    let passes = match request.path.as_str() {
        "" | "/primary" | "/master" | "/read-write" | "/leader" => return status(primary),
        "/current" => {
            let lease = snapshot.server.read_lease_ms.map(Duration::from_millis);
            primary && snapshot.age.zip(lease).is_some_and(|(age, lease)| age < lease)
        }
        "/replica" => replica,
        "/read-only" => primary || replica,
        "/sync" | "/synchronous" => in_set("sync"),
        "/quorum" => in_set("quorum"),
        "/async" | "/asynchronous" => replica && !in_set("sync") && !in_set("quorum"),
        "/read-only-sync" | "/read-only-synchronous" => primary || in_set("sync"),
        "/read-only-quorum" => primary || in_set("quorum"),
        "/health" => snapshot.is_up(),
        _ => false,
    };
    status(passes && has_tags(request, snapshot))
}

fn is_good_replica(request: &Request, snapshot: &Snapshot) -> bool {
    let within = |limit: u64| snapshot.local.lag_bytes.is_some_and(|lag| lag <= limit);
    let in_state = |state: &str| state == "streaming" && snapshot.is_streaming();
    snapshot.is_replica()
        && !snapshot.local.noloadbalance
        && request
            .parameter("lag")
            .and_then(read_loose_size)
            .is_none_or(within)
        && request.parameter("replication_state").is_none_or(in_state)
}

/// Whether the member has every `tag_NAME=value` of the query.
fn has_tags(request: &Request, snapshot: &Snapshot) -> bool {
    let tags = patroni::tags(&snapshot.local);
    request.query.iter().all(|(name, wanted)| {
        name.strip_prefix("tag_").is_none_or(|name| match tags.get(name) {
            Some(serde_json::Value::String(text)) => text == wanted,
            Some(other) => other.to_string().eq_ignore_ascii_case(wanted),
            None => false,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::super::observed::tests::snapshot;
    use super::super::request;
    use super::*;

    fn passes(target: &str, snapshot: &Snapshot) -> bool {
        let request = request::parse(format!("GET {target} HTTP/1.0\r\n\r\n").as_bytes());
        let request = request.unwrap().unwrap();
        probe(&request, snapshot).unwrap_or(role(&request, snapshot)) == 200
    }

    #[test]
    fn each_path_passes_on_the_members_that_patroni_would_choose() {
        for (target, expected) in [
            ("/", &[1][..]),
            ("/primary?tag_region=us", &[1]),
            ("/leader", &[1]),
            ("/standby-leader", &[]),
            ("/replica", &[2, 3]),
            ("/replica?lag=1kB", &[3]),
            ("/replica?lag=2000", &[2, 3]),
            ("/replica?lag=soon", &[2, 3]),
            ("/replica?replication_state=streaming", &[2, 3]),
            ("/replica?replication_state=in+archive+recovery", &[]),
            ("/read-only?lag=0", &[1, 3]),
            ("/read-only?tag_region=eu", &[1, 2, 3]),
            ("/read-only?tag_region=us", &[]),
            ("/sync", &[]),
            ("/quorum", &[2]),
            ("/async", &[3]),
            ("/read-only-sync", &[1]),
            ("/read-only-quorum", &[1, 2]),
            ("/health", &[1, 2, 3]),
            ("/readiness", &[1, 2, 3]),
            ("/readiness?lag=1999", &[1, 3]),
            ("/readiness?lag=0&mode=write", &[1, 2, 3]),
            ("/unknown", &[]),
        ] {
            let passing: Vec<u32> = (1..=3).filter(|id| passes(target, &snapshot(*id))).collect();
            assert_eq!(passing, expected, "{target}");
        }
    }

    #[test]
    fn a_fenced_primary_and_an_excluded_standby_are_healthy_but_get_no_clients() {
        let (mut fenced, mut excluded) = (snapshot(1), snapshot(2));
        (fenced.server.writable, excluded.local.noloadbalance) = (false, true);
        for snapshot in [&fenced, &excluded] {
            assert!(passes("/health", snapshot));
            assert!(!passes("/primary", snapshot) && !passes("/read-only", snapshot));
        }
    }

    #[test]
    fn liveness_fails_for_a_silent_controller_and_not_for_a_restart() {
        let mut snapshot = snapshot(2);
        snapshot.server.controller_seen_at = snapshot.now - 1_000_000;
        assert!(passes("/liveness", &snapshot));
        snapshot.server.controller_seen_at = snapshot.now - 31_000_000;
        assert!(!passes("/liveness", &snapshot));
        snapshot.age = None;
        assert!(passes("/liveness", &snapshot) && !passes("/health", &snapshot));
    }
}
