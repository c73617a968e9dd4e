//! The binary encoding of commands and snapshots.

use std::collections::BTreeMap;

use pg_ha_model::group::{
    Command, Entries, FailoverScope, GroupSettings, GroupState, HISTORY_READABLE, HistoryRow, MEMBERS_MAX,
    Member, MemberChange, MemberKind, PrimaryState, RaftRole, RestoreCommand, Schedule, Switchover,
    SyncPolicy, SyncRegion, SyncRule, WalEnd,
};
use pg_ha_model::wire::{Reader, WireError, Writer};

/// The version of commands and snapshots.
const VERSION: u8 = 1;
/// The tag of a state that is followed by the settings about regions, and by its entries.
const STATE: u8 = 0x55;
/// The tags of stored states that are followed by nothing, and by their entries alone.
const BARE_STATE: u8 = 0x53;
const STATE_WITHOUT_REGIONS: u8 = 0x54;

type Read<'a, T> = Result<T, WireError>;

fn unknown<T>(what: &'static str, found: u8) -> Read<'static, T> {
    Err(WireError::Unknown {
        what,
        found: u64::from(found),
    })
}

fn write_member(writer: &mut Writer, member: &Member) {
    writer
        .member(member.id)
        .text(&member.name)
        .bool(member.kind == MemberKind::Witness)
        .bool(member.raft_role == RaftRole::Voter)
        .text(&member.dsn)
        .text(&member.region)
        .u32(member.priority)
        .bool(member.nofailover)
        .bool(member.noloadbalance)
        .bool(member.nosync);
}

fn read_member(reader: &mut Reader<'_>) -> Result<Member, WireError> {
    Ok(Member {
        id: reader.member()?,
        name: reader.text()?,
        kind: if reader.bool()? {
            MemberKind::Witness
        } else {
            MemberKind::Data
        },
        raft_role: if reader.bool()? {
            RaftRole::Voter
        } else {
            RaftRole::Learner
        },
        dsn: reader.text()?,
        region: reader.text()?,
        priority: reader.u32()?,
        nofailover: reader.bool()?,
        noloadbalance: reader.bool()?,
        nosync: reader.bool()?,
    })
}

fn write_policy(writer: &mut Writer, policy: SyncPolicy) {
    writer.u8(match policy {
        SyncPolicy::Quorum => 0,
        SyncPolicy::Sync => 1,
        SyncPolicy::Async => 2,
    });
}

fn read_policy(reader: &mut Reader<'_>) -> Result<SyncPolicy, WireError> {
    match reader.u8()? {
        0 => Ok(SyncPolicy::Quorum),
        1 => Ok(SyncPolicy::Sync),
        2 => Ok(SyncPolicy::Async),
        found => unknown("sync policy", found),
    }
}

fn write_rule(writer: &mut Writer, rule: &SyncRule) {
    write_policy(writer, rule.policy);
    writer
        .node(rule.primary)
        .list(&rule.standbys, |writer, node| {
            writer.node(*node);
        })
        .u32(rule.required);
}

fn read_rule(reader: &mut Reader<'_>) -> Result<SyncRule, WireError> {
    let rule = SyncRule {
        policy: read_policy(reader)?,
        primary: reader.node()?,
        standbys: reader.list(Reader::node)?,
        required: reader.u32()?,
    };
    if !rule.is_sound() {
        return Err(WireError::Inconsistent("invalid sync rule"));
    }
    Ok(rule)
}

fn write_wal_end(writer: &mut Writer, end: WalEnd) {
    writer.u32(end.timeline.0).u64(end.lsn.0);
}

fn read_wal_end(reader: &mut Reader<'_>) -> Result<WalEnd, WireError> {
    Ok(WalEnd {
        timeline: reader.timeline()?,
        lsn: reader.lsn()?,
    })
}

/// Encodes a command for the log.
#[expect(clippy::too_many_lines, reason = "one arm for each command")]
pub fn encode_command(command: &Command) -> Vec<u8> {
    let tagged = |tag| Writer::new(VERSION, tag);
    let mut writer;
    match command {
        Command::AddLearner(member) => {
            writer = tagged(1);
            write_member(&mut writer, member);
        }
        Command::PromoteLearner(member) => {
            writer = tagged(2);
            writer.member(*member);
        }
        Command::DemoteVoter(member) => {
            writer = tagged(19);
            writer.member(*member);
        }
        Command::BeginRegionSwitch { epoch, target } => {
            writer = tagged(20);
            writer.epoch(*epoch).node(*target);
        }
        Command::RemoveMember(member) => {
            writer = tagged(3);
            writer.member(*member);
        }
        Command::RenewMember(member) => {
            writer = tagged(17);
            writer.member(*member);
        }
        Command::SetMember { node, change } => {
            writer = tagged(4);
            writer.node(*node);
            match change {
                MemberChange::Dsn(dsn) => writer.u8(0).text(dsn),
                MemberChange::Region(region) => writer.u8(1).text(region),
                MemberChange::Priority(priority) => writer.u8(2).u32(*priority),
                MemberChange::NoFailover(on) => writer.u8(3).bool(*on),
                MemberChange::NoLoadBalance(on) => writer.u8(4).bool(*on),
                MemberChange::NoSync(on) => writer.u8(5).bool(*on),
            };
        }
        Command::Depose {
            epoch,
            wanted,
            reason,
        } => {
            writer = tagged(5);
            writer
                .epoch(*epoch)
                .option(*wanted, |writer, node| {
                    writer.node(node);
                })
                .text(reason);
        }
        Command::Choose {
            epoch,
            node,
            at_least,
            source,
            rule,
        } => {
            writer = tagged(6);
            writer.epoch(*epoch).node(*node);
            write_wal_end(&mut writer, *at_least);
            writer.option(*source, |writer, node| {
                writer.node(node);
            });
            write_rule(&mut writer, rule);
        }
        Command::AmendChoice { epoch, rule } => {
            writer = tagged(7);
            writer.epoch(*epoch);
            write_rule(&mut writer, rule);
        }
        Command::Confirm {
            epoch,
            node,
            timeline,
            start,
            at,
            rule,
        } => {
            writer = tagged(8);
            writer.epoch(*epoch).node(*node).u32(timeline.0).u64(start.0);
            writer.u64(at.0 as u64);
            write_rule(&mut writer, rule);
        }
        Command::PlanSync { epoch, plan, rule } => {
            writer = tagged(9);
            writer.epoch(*epoch).u64(*plan);
            write_rule(&mut writer, rule);
        }
        Command::FinishSync {
            epoch,
            plan,
            since,
            rule,
        } => {
            writer = tagged(10);
            writer.epoch(*epoch).u64(*plan);
            write_wal_end(&mut writer, *since);
            write_rule(&mut writer, rule);
        }
        Command::BeginSwitchover { epoch, target } => {
            writer = tagged(11);
            writer.epoch(*epoch).option(*target, |writer, node| {
                writer.node(node);
            });
        }
        Command::CancelSwitchover { epoch } => {
            writer = tagged(12);
            writer.epoch(*epoch);
        }
        Command::SetSchedule(schedule) => {
            writer = tagged(13);
            writer.option(*schedule, |writer, (target, at)| {
                writer.option(target, |writer, node| {
                    writer.node(node);
                });
                writer.u64(at.0 as u64);
            });
        }
        Command::SetSetting { name, value } => {
            writer = tagged(14);
            writer.text(name).text(value);
        }
        Command::SetPaused(paused) => {
            writer = tagged(15);
            writer.bool(*paused);
        }
        Command::FenceSwitchover { epoch, end } => {
            writer = tagged(16);
            writer.epoch(*epoch);
            write_wal_end(&mut writer, *end);
        }
        Command::Restore(command) => {
            writer = tagged(21);
            match *command {
                RestoreCommand::Prepare { number } => writer.u8(4).u32(number),
                RestoreCommand::Begin { number, node } => writer.u8(0).u32(number).node(node),
                RestoreCommand::Seal { number, epoch, end } => {
                    write_wal_end(writer.u8(1).u32(number).epoch(epoch), end);
                    &mut writer
                }
                RestoreCommand::Finish { number, timeline } => writer.u8(2).u32(number).u32(timeline.0),
                RestoreCommand::Cancel { number } => writer.u8(3).u32(number),
            };
        }
        Command::SetEntry { key, expected, value } => {
            writer = tagged(18);
            writer.text(key);
            for text in [expected, value] {
                writer.option(text.as_deref(), |writer, text| {
                    writer.text(text);
                });
            }
        }
    }
    writer.finish()
}

fn read_restore_command(reader: &mut Reader<'_>) -> Result<RestoreCommand, WireError> {
    let step = reader.u8()?;
    let number = reader.u32()?;
    Ok(match step {
        0 => RestoreCommand::Begin {
            number,
            node: reader.node()?,
        },
        1 => RestoreCommand::Seal {
            number,
            epoch: reader.epoch()?,
            end: read_wal_end(reader)?,
        },
        2 => RestoreCommand::Finish {
            number,
            timeline: reader.timeline()?,
        },
        3 => RestoreCommand::Cancel { number },
        4 => RestoreCommand::Prepare { number },
        found => return unknown("step of a restore", found),
    })
}

/// Decodes a command.
pub fn decode_command(bytes: &[u8]) -> Result<Command, WireError> {
    let (mut reader, tag) = Reader::new(bytes, VERSION)?;
    let r = &mut reader;
    let command = match tag {
        1 => Command::AddLearner(read_member(r)?),
        2 => Command::PromoteLearner(r.member()?),
        3 => Command::RemoveMember(r.member()?),
        17 => Command::RenewMember(r.member()?),
        4 => Command::SetMember {
            node: r.node()?,
            change: match r.u8()? {
                0 => MemberChange::Dsn(r.text()?),
                1 => MemberChange::Region(r.text()?),
                2 => MemberChange::Priority(r.u32()?),
                3 => MemberChange::NoFailover(r.bool()?),
                4 => MemberChange::NoLoadBalance(r.bool()?),
                5 => MemberChange::NoSync(r.bool()?),
                found => return unknown("member change", found),
            },
        },
        5 => Command::Depose {
            epoch: r.epoch()?,
            wanted: r.option(Reader::node)?,
            reason: r.text()?,
        },
        6 => Command::Choose {
            epoch: r.epoch()?,
            node: r.node()?,
            at_least: read_wal_end(r)?,
            source: r.option(Reader::node)?,
            rule: read_rule(r)?,
        },
        7 => Command::AmendChoice {
            epoch: r.epoch()?,
            rule: read_rule(r)?,
        },
        8 => Command::Confirm {
            epoch: r.epoch()?,
            node: r.node()?,
            timeline: r.timeline()?,
            start: r.lsn()?,
            at: r.timestamp()?,
            rule: read_rule(r)?,
        },
        9 => Command::PlanSync {
            epoch: r.epoch()?,
            plan: r.u64()?,
            rule: read_rule(r)?,
        },
        10 => Command::FinishSync {
            epoch: r.epoch()?,
            plan: r.u64()?,
            since: read_wal_end(r)?,
            rule: read_rule(r)?,
        },
        11 => Command::BeginSwitchover {
            epoch: r.epoch()?,
            target: r.option(Reader::node)?,
        },
        12 => Command::CancelSwitchover { epoch: r.epoch()? },
        13 => Command::SetSchedule(r.option(|r| Ok((r.option(Reader::node)?, r.timestamp()?)))?),
        14 => Command::SetSetting {
            name: r.text()?,
            value: r.text()?,
        },
        15 => Command::SetPaused(r.bool()?),
        16 => Command::FenceSwitchover {
            epoch: r.epoch()?,
            end: read_wal_end(r)?,
        },
        18 => Command::SetEntry {
            key: r.text()?,
            expected: r.option(Reader::text)?,
            value: r.option(Reader::text)?,
        },
        19 => Command::DemoteVoter(r.member()?),
        20 => Command::BeginRegionSwitch {
            epoch: r.epoch()?,
            target: r.node()?,
        },
        21 => Command::Restore(read_restore_command(r)?),
        found => return unknown("command tag", found),
    };
    reader.end()?;
    Ok(command)
}

/// Encodes the state for a snapshot.
pub fn encode_state(state: &GroupState) -> Vec<u8> {
    let mut writer = Writer::new(VERSION, STATE);
    let w = &mut writer;
    w.u64(state.group).member(state.founder);
    let members: Vec<&Member> = state.members.values().collect();
    w.list(&members, |w, member| write_member(w, member));
    let incarnations: Vec<_> = state.incarnations.iter().collect();
    w.list(&incarnations, |w, (node, incarnation)| {
        w.node(**node).u32(**incarnation);
    });
    w.list(&state.detached, write_member);
    w.epoch(state.epoch);
    match &state.primary_state {
        PrimaryState::Vacant { clean, wanted } => {
            w.u8(0).option(*clean, write_wal_end).option(*wanted, |w, node| {
                w.node(node);
            });
        }
        PrimaryState::Chosen {
            node,
            timeline,
            at_least,
            source,
            rule,
        } => {
            w.u8(1).node(*node).u32(timeline.0);
            write_wal_end(w, *at_least);
            w.option(*source, |w, node| {
                w.node(node);
            });
            write_rule(w, rule);
        }
        PrimaryState::Confirmed { node, timeline } => {
            w.u8(2).node(*node).u32(timeline.0);
        }
    }
    w.text(&state.reason).u32(state.last_timeline.0);
    w.list(&state.coverage, write_rule);
    write_wal_end(w, state.floor);
    w.u64(state.sync_plan);
    write_policy(w, state.settings.sync_policy);
    w.u32(state.settings.sync_count)
        .bool(state.settings.sync_strict)
        .u64(state.settings.maximum_lag)
        .u64(state.settings.lease_duration.0)
        .u64(state.settings.heartbeat_interval.0);
    w.u64(state.lease_ceiling.0).bool(state.paused);
    w.option(state.switchover, |w, switchover| {
        w.option(switchover.target, |w, node| {
            w.node(node);
        })
        .option(switchover.fenced, write_wal_end);
    });
    w.option(state.schedule, |w, schedule| {
        w.option(schedule.target, |w, node| {
            w.node(node);
        });
        w.u64(schedule.at.0 as u64);
    });
    w.list(&state.history, |w, row| {
        w.epoch(row.epoch)
            .node(row.node)
            .text(&row.node_name)
            .u32(row.timeline.0)
            .u64(row.start.0)
            .u64(row.started_at.0 as u64)
            .text(&row.reason);
    });
    w.bool(state.failover_scope() == FailoverScope::Region)
        .bool(state.sync_region() == SyncRegion::Other);
    // The format lets the list be absent.
    w.bool(true)
        .list(&state.entries.iter().collect::<Vec<_>>(), |w, (key, value)| {
            w.text(key).text(value);
        });
    writer.finish()
}

/// Decodes and validates a snapshot's state.
#[expect(clippy::too_many_lines, reason = "the fields in the order of the format")]
pub fn decode_state(bytes: &[u8]) -> Result<GroupState, WireError> {
    let (mut reader, tag) = Reader::new(bytes, VERSION)?;
    if ![STATE, BARE_STATE, STATE_WITHOUT_REGIONS].contains(&tag) {
        return unknown("snapshot tag", tag);
    }
    let r = &mut reader;
    let group = r.u64()?;
    let founder = r.member()?;
    let members: BTreeMap<_, _> = r
        .list(read_member)?
        .into_iter()
        .map(|member| (member.id.node, member))
        .collect();
    let incarnations = r
        .list(|r| Ok((r.node()?, r.u32()?)))?
        .into_iter()
        .collect::<BTreeMap<_, _>>();
    let detached = r.list(read_member)?;
    let epoch = r.epoch()?;
    let primary_state = match r.u8()? {
        0 => PrimaryState::Vacant {
            clean: r.option(read_wal_end)?,
            wanted: r.option(Reader::node)?,
        },
        1 => PrimaryState::Chosen {
            node: r.node()?,
            timeline: r.timeline()?,
            at_least: read_wal_end(r)?,
            source: r.option(Reader::node)?,
            rule: read_rule(r)?,
        },
        2 => PrimaryState::Confirmed {
            node: r.node()?,
            timeline: r.timeline()?,
        },
        found => return unknown("primary state", found),
    };
    let reason = r.text()?;
    let last_timeline = r.timeline()?;
    let coverage = r.list(read_rule)?;
    let floor = read_wal_end(r)?;
    let sync_plan = r.u64()?;
    let mut settings = GroupSettings {
        sync_policy: read_policy(r)?,
        sync_count: r.u32()?,
        sync_strict: r.bool()?,
        maximum_lag: r.u64()?,
        lease_duration: r.millis()?,
        heartbeat_interval: r.millis()?,
        ..GroupSettings::default()
    };
    let lease_ceiling = r.millis()?;
    let paused = r.bool()?;
    let switchover = r.option(|r| {
        Ok(Switchover {
            target: r.option(Reader::node)?,
            fenced: r.option(read_wal_end)?,
        })
    })?;
    let schedule = r.option(|r| {
        Ok(Schedule {
            target: r.option(Reader::node)?,
            at: r.timestamp()?,
        })
    })?;
    let history = r.list(|r| {
        Ok(HistoryRow {
            epoch: r.epoch()?,
            node: r.node()?,
            node_name: r.text()?,
            timeline: r.timeline()?,
            start: r.lsn()?,
            started_at: r.timestamp()?,
            reason: r.text()?,
        })
    })?;
    let mut has_entries = tag == STATE_WITHOUT_REGIONS;
    if tag == STATE {
        if r.bool()? {
            settings.failover_scope = FailoverScope::Region;
        }
        if r.bool()? {
            settings.sync_region = SyncRegion::Other;
        }
        has_entries = r.bool()?;
    }
    let entries = if !has_entries {
        Entries::default()
    } else {
        Entries::of(r.list(|r| Ok((r.text()?, r.text()?)))?)
            .map_err(|_| WireError::Inconsistent("invalid entries"))?
    };
    reader.end()?;
    if members.is_empty() || members.len() > MEMBERS_MAX || history.len() > HISTORY_READABLE {
        return Err(WireError::Inconsistent(
            "invalid number of members or history rows",
        ));
    }
    if !members.values().any(|member| member.raft_role == RaftRole::Voter) {
        return Err(WireError::Inconsistent("group has no voters"));
    }
    if coverage.is_empty() {
        return Err(WireError::Inconsistent("group has no sync rule"));
    }
    if settings.check().is_err() {
        return Err(WireError::Inconsistent("group settings are out of range"));
    }
    Ok(GroupState {
        group,
        founder,
        members,
        incarnations,
        detached,
        epoch,
        primary_state,
        reason,
        last_timeline,
        coverage,
        floor,
        sync_plan,
        settings,
        lease_ceiling,
        paused,
        switchover,
        schedule,
        history,
        entries,
    })
}
