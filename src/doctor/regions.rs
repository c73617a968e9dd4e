//! Checks of the remote regions under `failover_scope = region`.

use pg_ha_model::text;

use crate::node::prerequisites::Check;
use crate::status::regions::{self, RegionRow};

pub(super) fn checks() -> Vec<Check> {
    let remote = regions::all().into_iter().filter(|row| row.is_remote);
    remote.flat_map(|row| [readiness(&row), streams(&row)]).collect()
}

fn readiness(row: &RegionRow) -> Check {
    let time = row.time_behind.map(|micros| text::duration(micros as f64 / 1e6));
    let loss = match (time, row.bytes_behind.map(text::bytes)) {
        _ if row.time_behind == Some(0) => "no commit".to_owned(),
        (Some(time), Some(bytes)) => format!("the commits of the last {time} (at least {bytes} of WAL)"),
        (Some(time), None) => format!("the commits of the last {time}"),
        (None, _) => "an unknown number of commits".to_owned(),
    };
    Check::new(
        format!("region \"{}\": readiness", row.region),
        row.obstacle.is_none(),
        match &row.obstacle {
            Some(obstacle) => format!("not ready: {obstacle}; a takeover would lose {loss}"),
            None => format!("ready; a takeover would lose {loss}"),
        },
        "a region that could take over",
        "Check the link between the sites, and that region's members in ha.status. ha.status_regions shows what it lacks. \
         It catches up by itself once the cause is removed.",
    )
}

fn streams(row: &RegionRow) -> Check {
    let direct = regions::crossing_streams(&row.region);
    Check::new(
        format!("region \"{}\": streams", row.region),
        direct.len() <= 1,
        match direct.as_slice() {
            [] => "none from another region".to_owned(),
            names => format!("from another region to \"{}\"", names.join("\", \"")),
        },
        "one stream, to the relay",
        "Each stream takes its own share of the link. That is normal for a few seconds after the relay has failed. \
         Otherwise a member cannot stream from the relay, and tries again every minute; its log has the cause. Check \
         pg_hba.conf and max_wal_senders on the relay.",
    )
}
