//! The table of all steps.

use super::step::Kind::{Background, Drill, Once, Repeatable};
use super::step::{Errors, State, Step, Version};
use super::{consumer, damage, import, operations, restores, upgrades};

pub(super) static STEPS: &[Step] = &[
    Step::new("switchover", Repeatable, operations::switchover),
    Step::new("crash", Repeatable, operations::crash).announces(Errors::Failover),
    Step::new("power_loss", Repeatable, operations::power_loss).announces(Errors::Failover),
    Step::new("power_loss_all", Repeatable, operations::power_loss_all).announces(Errors::Failover),
    Step::new("reboot", Repeatable, operations::reboot),
    // Only the old version comes from packages.
    Step::new("reinstall", Repeatable, operations::reinstall).needs(|state| state.version == Version::Old),
    Step::new("restart", Repeatable, operations::restart),
    Step::new("reinit", Repeatable, operations::reinit),
    Step::new("damage_pages", Repeatable, damage::each_member).needs(State::is_settled),
    Step::new("replace_host", Repeatable, operations::replace_host)
        .needs(State::is_settled)
        .announces(Errors::Failover),
    Step::new("reporting", Repeatable, operations::toggle_reporting)
        .needs(State::is_settled)
        .changes(|state| state.has_reporting = !state.has_reporting),
    Step::new("parameter", Repeatable, operations::change_parameter),
    Step::new("config_apply", Repeatable, operations::apply_config),
    Step::new("renew_certificates", Repeatable, operations::renew_certificates),
    Step::new("rotate_password", Repeatable, operations::rotate_password),
    Step::new("backup", Repeatable, restores::backup),
    Step::new("restore_table", Repeatable, restores::table),
    Step::new("restore_group", Repeatable, restores::group)
        .needs(|state| state.is_settled() && !state.has_peer)
        .announces(Errors::Outage)
        .loses_slot()
        .loses_commits(),
    Step::new("restore_lost_group", Repeatable, restores::lost_group)
        .needs(State::is_settled)
        .announces(Errors::Outage)
        .loses_slot()
        .loses_commits(),
    Step::new("join", Repeatable, operations::join)
        .needs(|state| state.is_settled() && !state.has_peer)
        .changes(|state| state.has_peer = true),
    Step::new("part", Repeatable, operations::part)
        .needs(|state| state.is_settled() && state.has_peer && !state.keeps_peer)
        .changes(|state| state.has_peer = false),
    Step::new("import", Once, import::run)
        .needs(|state| state.is_settled() && !state.has_peer && !state.has_imported)
        .changes(|state| state.has_imported = true),
    Step::new("upgrade_pg_ha", Once, upgrades::of_pg_ha)
        .needs(|state| state.version == Version::Old && !state.has_newer_packages && !state.has_reporting)
        .changes(|state| state.has_newer_packages = true)
        .announces(Errors::Disconnect),
    Step::new("upgrade_in_place", Once, upgrades::in_place)
        .needs(|state| state.version == Version::Old && !state.has_peer && !state.has_reporting)
        .changes(|state| state.version = Version::InPlace)
        .announces(Errors::Outage)
        .loses_slot(),
    Step::new("back_in_place", Once, upgrades::back_in_place)
        .needs(|state| state.version == Version::InPlace)
        .changes(|state| state.version = Version::Old)
        .announces(Errors::Outage)
        .loses_slot()
        .loses_commits(),
    Step::new("finish_in_place", Once, upgrades::finish_in_place)
        .needs(|state| state.version == Version::InPlace)
        .changes(|state| state.version = Version::New),
    Step::new("upgrade_online", Once, upgrades::online)
        .needs(|state| state.version == Version::Old && !state.has_reporting)
        .changes(|state| state.version = Version::Online)
        .loses_slot(),
    Step::new("back_online", Once, upgrades::back_online)
        .needs(|state| state.version == Version::Online)
        .changes(|state| state.version = Version::Old)
        .loses_slot(),
    Step::new("finish_online", Once, upgrades::finish_online)
        .needs(|state| state.version == Version::Online)
        .changes(|state| state.version = Version::New)
        .announces(Errors::Disconnect),
    Step::new("consumer_leaves", Background, consumer::leave)
        .needs(|state| state.has_consumer)
        .changes(|state| state.has_consumer = false),
    Step::new("consumer_returns", Background, consumer::come_back)
        .needs(|state| !state.has_consumer)
        .changes(|state| state.has_consumer = true),
    Step::new("drill_restore", Drill, restores::newest_rows),
    Step::new("drill_failover", Drill, operations::lose_primary).announces(Errors::Failover),
    Step::new("drill_reboot", Drill, operations::reboot_all),
];
