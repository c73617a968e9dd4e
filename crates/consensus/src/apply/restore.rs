//! The commands of a restore of the whole group.

use pg_ha_model::Lsn;
use pg_ha_model::group::{
    Entries, GroupState, NO_GENERATION, PrimaryState, RestoreAttempt, RestoreCommand, RestoreStage, Restored,
    STREAMED, SyncRule, WalEnd,
};

use super::{CommandError, check_epoch, electable, regions};

pub(super) fn apply(state: &mut GroupState, command: RestoreCommand) -> Result<(), CommandError> {
    let last = RestoreAttempt::last(state);
    let (number, stage) = match (command, last.stage) {
        (RestoreCommand::Prepare { number }, _)
            if !last.stops_writes() && number.checked_sub(1) == Some(last.number) =>
        {
            (number, RestoreStage::Preparing)
        }
        (RestoreCommand::Begin { number, node }, RestoreStage::Preparing) if number == last.number => {
            electable(state, node)?;
            (number, RestoreStage::Stopping { node, sealed: None })
        }
        (RestoreCommand::Seal { number, epoch, end }, RestoreStage::Stopping { node, .. })
            if number == last.number =>
        {
            check_epoch(state, epoch)?;
            let sealed = Some(end);
            (number, RestoreStage::Stopping { node, sealed })
        }
        (RestoreCommand::Finish { number, timeline }, RestoreStage::Stopping { node, sealed })
            if number == last.number =>
        {
            let restored = Restored {
                timeline,
                node,
                was_sealed: sealed.is_some(),
            };
            return finish(state, number, restored);
        }
        (RestoreCommand::Cancel { number }, _) if number == last.number && last.is_open() => {
            (number, RestoreStage::Canceled)
        }
        _ => return Err(CommandError::WrongState("the restore is not at that step")),
    };
    set_attempt(&mut state.entries, number, stage)
}

fn set(entries: &mut Entries, key: &str, value: &str) -> Result<(), CommandError> {
    let old = entries.get(key).map(str::to_owned);
    Ok(entries.replace(key, old.as_deref(), Some(value))?)
}

fn set_attempt(entries: &mut Entries, number: u32, stage: RestoreStage) -> Result<(), CommandError> {
    set(
        entries,
        RestoreAttempt::KEY,
        &RestoreAttempt { number, stage }.to_string(),
    )
}

/// From here on only the restored member covers the sync rules, and no WAL of the abandoned history reaches the floor.
/// An ordinary choice does the rest.
fn finish(state: &mut GroupState, number: u32, restored: Restored) -> Result<(), CommandError> {
    let Restored { node, timeline, .. } = restored;
    electable(state, node)?;
    if timeline <= state.last_timeline {
        return Err(CommandError::WrongState(
            "the group has used the timeline of the restored copy",
        ));
    }
    let mut entries = state.entries.clone();
    set_attempt(&mut entries, number, RestoreStage::Finished)?;
    set(&mut entries, Restored::KEY, &restored.to_string())?;
    // Under `sync_strict = auto`, commits then wait for no standby until one has been rebuilt.
    for member in state.members.keys() {
        let key = Entries::member_key(*member, STREAMED);
        if entries.get(&key).is_some() {
            set(&mut entries, &key, NO_GENERATION)?;
        }
    }
    state.entries = entries;
    state.switchover = None;
    regions::end_switch(state);
    state.epoch.number = state.epoch.number.saturating_add(1);
    state.primary_state = PrimaryState::Vacant {
        clean: None,
        wanted: Some(node),
    };
    "the group was restored from a backup".clone_into(&mut state.reason);
    state.last_timeline = timeline;
    state.coverage = vec![SyncRule::alone(state.settings.sync_policy, node)];
    state.floor = WalEnd {
        timeline,
        lsn: Lsn(0),
    };
    Ok(())
}

/// Lets a forced promotion of a member with this WAL end an open attempt. The abandoned history is never promoted.
pub(super) fn force(state: &mut GroupState, wal: WalEnd) -> Result<(), CommandError> {
    if Restored::of(state).is_some_and(|restored| wal.timeline < restored.timeline) {
        return Err(CommandError::WrongState(
            "this member has the history that a restore of the group has abandoned",
        ));
    }
    let last = RestoreAttempt::last(state);
    if last.is_open() {
        set_attempt(&mut state.entries, last.number, RestoreStage::Canceled)?;
    }
    Ok(())
}
