//! The `pg_ha` command, on loopback and from its packages on clean Debian hosts.

mod access;
mod ansible;
mod application;
mod as_root;
mod attached_settings;
mod backup_repositories;
mod bad_input;
mod config;
mod configuration_files;
mod databases;
mod dead_region;
mod dormant;
mod dry_run;
mod failover_only;
mod from_backup;
mod german;
mod group_restore;
mod guides;
mod host_guides;
mod hosts;
mod import;
mod impostor;
mod in_place;
mod journey;
mod link_password;
mod load;
mod machines;
mod members;
mod minor_upgrade;
mod night;
mod operator;
mod outcomes;
mod package_hosts;
mod page;
mod parameters;
mod patroni;
mod picture;
mod preflight;
mod red_hat;
mod repeated;
mod residency;
mod restore_copies;
mod restore_volumes;
mod run;
mod safeguards;
mod second_site;
mod secrets;
mod service;
mod setup;
mod stored_findings;
mod suites;
mod tls;
mod unfinished;
mod uninstall;
mod up;
mod upgrade;
mod withdrawal;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    journey::SCENARIOS,
    service::SCENARIOS,
    guides::SCENARIOS,
    ansible::SCENARIOS,
    red_hat::SCENARIOS,
    suites::SCENARIOS,
    upgrade::SCENARIOS,
    host_guides::SCENARIOS,
    restore_volumes::SCENARIOS,
    group_restore::SCENARIOS,
    restore_copies::SCENARIOS,
    in_place::SCENARIOS,
    backup_repositories::SCENARIOS,
    up::SCENARIOS,
    dormant::SCENARIOS,
    failover_only::SCENARIOS,
    uninstall::SCENARIOS,
    patroni::SCENARIOS,
    second_site::SCENARIOS,
    secrets::SCENARIOS,
    import::SCENARIOS,
    german::SCENARIOS,
    unfinished::SCENARIOS,
    residency::SCENARIOS,
    databases::SCENARIOS,
    impostor::SCENARIOS,
    link_password::SCENARIOS,
    tls::SCENARIOS,
    withdrawal::SCENARIOS,
    setup::SCENARIOS,
    night::SCENARIOS,
    picture::SCENARIOS,
    stored_findings::SCENARIOS,
    repeated::SCENARIOS,
    from_backup::SCENARIOS,
    outcomes::SCENARIOS,
    parameters::SCENARIOS,
    minor_upgrade::SCENARIOS,
    run::SCENARIOS,
    safeguards::SCENARIOS,
    members::SCENARIOS,
    dry_run::SCENARIOS,
    preflight::SCENARIOS,
    access::SCENARIOS,
    config::SCENARIOS,
    attached_settings::SCENARIOS,
    configuration_files::SCENARIOS,
    dead_region::SCENARIOS,
    bad_input::SCENARIOS,
    as_root::SCENARIOS,
];
