//! What a restore of the group says: before it asks, and when it is done.

use std::time::{Duration, Instant};

use pg_ha_backup_policy::group_restore::{Prepared, former_data};
use pg_ha_backup_policy::{objects, time};
use pg_ha_model::Lsn;
use pg_ha_model::text::shell_word;

use super::member::Member;
use crate::terminal::error::Result;
use crate::terminal::output::{self, Progress};
use crate::terminal::poll::Poll;

/// A member that does not answer for this long is down, and not just restarting.
const DOWN_TIME: Duration = Duration::from_secs(10);
/// The command stops waiting for the standbys if nothing about them changes for this long.
const STALL_TIME: Duration = Duration::from_secs(120);

const SLOTS: &str =
    "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary ORDER BY 1";
const SPAN: &str = "SELECT extract(epoch FROM now() - $1::timestamptz)";
/// The standbys that do not have the timeline `$1` yet. A delayed one may take hours to ask for it.
const UNFINISHED: &str = "\
    SELECT node_name, state, state IN ('unreachable', 'unknown') AS is_silent, progress FROM ha.status \
     WHERE role = 'standby' AND epoch IS NOT NULL AND state <> 'delayed' \
       AND NOT (state = 'streaming' AND coalesce(timeline, 0) >= $1::bigint) ORDER BY 1";
/// Has a row while standbys stream, and commits do not wait for any of them yet.
const UNSETTLED: &str = "\
    SELECT FROM ha.status WHERE role = 'standby' AND state = 'streaming' AND votes \
    HAVING count(*) > 0 AND bool_and(sync_state = 'async') \
       AND (SELECT value <> 'async' FROM ha.config WHERE option = 'sync_policy')";

fn quoted(names: &[String]) -> String {
    let quoted = names
        .iter()
        .map(|name| format!("\"{}\"", output::printable(name)));
    Vec::from_iter(quoted).join(", ")
}

/// The last commit that stays, and all that goes or returns. `physical` are the names of those slots.
pub(super) fn consequences(member: &mut Member, prepared: &Prepared, physical: &[String]) -> Result<String> {
    let position = Lsn(prepared.lsn);
    let mut lines = Vec::new();
    if let Some(last) = &prepared.last_transaction {
        let seconds = member.with(|connection| connection.value(SPAN, &[last]))?;
        let span = output::duration(seconds.and_then(|seconds| seconds.parse().ok()).unwrap_or(0.0));
        lines.push(format!(
            "The last transaction that stays is of {last}, before LSN {position}."
        ));
        lines.push(format!("All commits of the {span} since then leave the group."));
    } else {
        lines.push(format!("All commits after LSN {position} leave the group."));
    }
    lines.push("Sequences and the users' passwords go back too, and all sessions end.".to_owned());
    let slots = member.with(|connection| connection.column(SLOTS, &[]))?;
    for (names, fate) in [
        (&slots[..], "Logical slots that return as lost"),
        (physical, "Physical slots that are dropped"),
        (&prepared.subscriptions, "Subscriptions that stay disabled"),
        (&member.standing()?.delayed, "Delayed standbys that are rebuilt"),
    ] {
        if !names.is_empty() {
            lines.push(format!("{fate}: {}.", quoted(names)));
        }
    }
    if !prepared.objects.is_empty() {
        let present = member.with(|connection| {
            objects::read(&connection.database(), |database, sql| {
                connection.in_database(database)?.column(sql, &[])
            })
        })?;
        let changes = objects::changes(&present, &prepared.objects);
        lines.extend(
            changes
                .iter()
                .map(|(fate, names)| format!("{fate}: {}.", quoted(names))),
        );
    }
    Ok(lines.join("\n"))
}

/// Follows the standbys as they are rebuilt, and says what is left to do.
pub(super) fn outcome(member: &mut Member, prepared: &Prepared, undo_at: Option<i64>, slots: &[String]) {
    let last = prepared.last_transaction.as_ref();
    let last = last.map(|last| format!("; the last transaction is of {last}"));
    say!(
        "The group is restored to LSN {}{}.",
        Lsn(prepared.lsn),
        last.unwrap_or_default()
    );
    let data = member.server.data_directory.clone();
    if let Some(time) = undo_at {
        say!(
            "To undo this: pg_ha restore --group -D {} --target-time '{}'",
            shell_word(&data.to_string_lossy()),
            time::format(time)
        );
    }
    say!(
        "This member's former data stay in \"{}\" until you remove them.",
        data.join(former_data(prepared.timeline)).display()
    );
    if !slots.is_empty() {
        say!(
            "These physical slots are gone: {}. Create them again, and let their tools start on the new timeline.",
            quoted(slots)
        );
    }
    match await_standbys(member, prepared.timeline) {
        Ok(left) if left.is_empty() => {}
        Ok(left) => say!(
            "Not rebuilt yet: {}. That needs no command; \"pg_ha status\" shows how it goes.",
            quoted(&left)
        ),
        Err(error) => output::warn(&format!("could not follow the standbys: {}", error.message)),
    }
}

/// Returns the names of those that are down, or do not get on.
fn await_standbys(member: &mut Member, timeline: u32) -> Result<Vec<String>> {
    let timeline = timeline.to_string();
    let mut progress = Progress::new("rebuilding");
    let mut poll = Poll::of_long_work();
    let mut shown = String::new();
    let mut changed_at = Instant::now();
    loop {
        let rows = member.with(|connection| connection.query(UNFINISHED, &[&timeline]))?;
        let states = rows.iter().map(|row| {
            let activity = row.get("progress").unwrap_or(row.text("state"));
            format!("{}: {activity}", row.text("node_name"))
        });
        let states = Vec::from_iter(states).join("; ");
        if states != shown {
            shown = states;
            changed_at = Instant::now();
        }
        let is_anyone_working = rows.iter().any(|row| row.text("is_silent") != "t");
        let is_done = shown.is_empty() && !member.with(|connection| connection.exists(UNSETTLED, &[]))?;
        if is_done || changed_at.elapsed() > if is_anyone_working { STALL_TIME } else { DOWN_TIME } {
            return Ok(rows.iter().map(|row| row.text("node_name").to_owned()).collect());
        }
        progress.update(None, &shown);
        poll.pause();
    }
}
