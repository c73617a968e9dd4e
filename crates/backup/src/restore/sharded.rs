//! The restored copy of a sharded cluster's group: what it knows about its cluster, and the commands that come next.

use std::path::Path;

use pg_ha_backup_policy::restore_point::choice::Point;
use pg_ha_backup_policy::restore_point::{SHARDED_FILE, label};
use pg_ha_backup_policy::time;
use pg_ha_model::text::shell_word;

use super::{DATABASES, rows};
use crate::error::{Error, Result};
use crate::recovery::restore_point::THIS_GROUP_ONLY;
use crate::recovery::server::Server;
use crate::recovery::{self, Recovery};

/// A copy of sharded data. Only `point` is certain: the rest comes from a catalog that may be damaged.
#[derive(Default)]
pub(super) struct ShardedCopy {
    /// None for `--this-group-only`.
    point: Option<Point>,
    database: Option<String>,
    /// The group's former name, and whether it was the coordinator.
    group: Option<(String, bool)>,
    other_groups: Vec<String>,
}

/// The database whose catalog names the groups of a sharded cluster.
fn sharded_database(server: &Server) -> Result<Option<String>> {
    let is_sharded = |database: &String| {
        // It fails where the extension is absent or older than sharding.
        let found = server.query(database, "SELECT EXISTS (SELECT FROM ha.shard_groups)");
        found.is_ok_and(|found| found == "t")
    };
    Ok(rows(&server.query("template1", DATABASES)?)
        .into_iter()
        .find(is_sharded))
}

impl ShardedCopy {
    /// None unless the recovered data are sharded. Otherwise they are isolated when this returns.
    pub(super) fn read(
        recovery: &Recovery<'_>,
        server: &Server,
        point: Option<Point>,
    ) -> Result<Option<ShardedCopy>> {
        let (data, database) = (&recovery.destination.data, sharded_database(server)?);
        if database.is_none() && !data.join(SHARDED_FILE).exists() {
            return Ok(None);
        }
        // The cluster was sharded after the backup, and the recovery has ended before its first point.
        if point.is_none() && recovery.stops_at_points {
            return Err(Error::new(
                "the data are sharded at the recovery target, but no restore point of the cluster precedes it",
            )
            .hint(format!(
                "Choose a time before the cluster was sharded, or after its first point. {THIS_GROUP_ONLY}"
            )));
        }
        recovery::isolate(data)?;
        let query = |sql| {
            let text = database
                .as_ref()
                .and_then(|database| server.query(database, sql).ok());
            rows(&text.unwrap_or_default())
        };
        let own = query("SELECT unnest(ARRAY[r->>'group', r->>'role']) FROM ha.shard_restored() r");
        let group = match &own[..] {
            [name, role] => Some((name.clone(), role == "coordinator")),
            _ => None,
        };
        let other_groups = query(
            "SELECT group_name FROM ha.status_shard_groups WHERE group_name <> ha.shard_restored()->>'group' \
              ORDER BY 1",
        );
        Ok(Some(ShardedCopy {
            point,
            database,
            group,
            other_groups,
        }))
    }

    /// What the copy is, and what to do with it. `data` is its directory.
    pub(super) fn advice(&self, data: &Path) -> Vec<String> {
        let what = match &self.group {
            Some((name, true)) => format!("coordinator group \"{name}\""),
            Some((name, false)) => format!("shard group \"{name}\""),
            None => "a group".to_owned(),
        };
        let Some(point) = self.point else {
            return vec![
                format!(
                    "It is a copy of {what} of a sharded cluster, and isolated: Citus opens no connection."
                ),
                "It is at no restore point of the cluster, so it cannot be attached to other groups."
                    .to_owned(),
            ];
        };
        let (label, data) = (
            label(point.millis),
            shell_word(&data.to_string_lossy()).to_string(),
        );
        let others = match &self.other_groups[..] {
            [] => String::new(),
            names => format!(" ({})", names.join(", ")),
        };
        let mut lines = vec![
            format!(
                "It is {what} of a sharded cluster at restore point {label}, which is of {}.",
                time::format(point.millis * 1000)
            ),
            "It is isolated: Citus opens no connection until all groups are attached.".to_owned(),
            format!(
                "To restore each other group{others}: pg_ha restore -D DIR --from LOCATION --target-name {label}"
            ),
        ];
        let database = self
            .database
            .as_deref()
            .map(|name| format!(" --dbname {}", shell_word(name)));
        let (coordinator, shard) = match self.group {
            Some((_, true)) => (data.as_str(), "DIR"),
            Some((_, false)) => ("DIR", data.as_str()),
            None => ("DIR", "DIR"),
        };
        lines.extend([
            format!(
                "To make the coordinator's copy a group: pg_ha init --sharded -D {coordinator} --name NAME{}",
                database.unwrap_or_default()
            ),
            format!("Then, to attach a shard group's copy: pg_ha shard add -D {shard} --name NAME --from NEW_COORDINATOR"),
        ]);
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_fits_the_role_of_the_copy() {
        let advice = |point, is_coordinator| {
            let copy = ShardedCopy {
                point,
                database: Some("shop".to_owned()),
                group: Some(("g".to_owned(), is_coordinator)),
                ..ShardedCopy::default()
            };
            copy.advice("/copy".as_ref()).join("\n")
        };
        let point = Some(Point { lsn: 0, millis: 1 });
        assert!(advice(point, true).contains("--target-name pg_ha_19700101T000000.001Z"));
        assert!(advice(point, true).contains("init --sharded -D /copy --name NAME --dbname shop"));
        assert!(advice(point, false).contains("shard add -D /copy"));
        assert!(!advice(None, true).contains("pg_ha "));
    }
}
