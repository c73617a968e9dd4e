//! Failure story: under systemd, a restart, a reboot or a package upgrade gives clients an error, or a server stays down.

mod foreign_units;
pub(super) mod group;
mod hosts;
mod in_place;
mod outages;
mod restarts;
mod restore;
mod stand_in;
mod units;

use super::guides::guide;
use crate::runner::scenario::{Need, Scenario};

pub(crate) const SCENARIOS: &[Scenario] = &[
    guide(
        "debian_reboots",
        "a restart or reboot of one member, or of all at once, gives a client an error",
        restarts::three_members,
    ),
    guide(
        "debian_witness",
        "the same with two members and a witness",
        restarts::with_witness,
    ),
    guide(
        "debian_minor_upgrade",
        "newer packages, by hand or unattended, give clients an error; the router's unit refuses a connection",
        restarts::upgrades,
    ),
    guide(
        "debian_outages",
        "a dead member, a pause or a power-off delays a stop, or an unattended upgrade takes a second member",
        outages::run,
    ),
    guide(
        "debian_hosts",
        "a dropped cluster or a tunnel spoils a planned stop, a unit fails for ever or hangs, or a broken router keeps its ports",
        hosts::run,
    ),
    guide(
        "debian_systemd",
        "a unit does not restart a crashed server, restarts a stopped one, or lets its user act as root",
        units::run,
    ),
    guide(
        "debian_foreign_units",
        "the owner's command loses root unasked, or the doctor trusts a service that has merely started the server",
        foreign_units::run,
    ),
    guide(
        "debian_group_restore",
        "going back in time, or the loss of all hosts, takes more than one command on a host, or a router's restart",
        restore::run,
    ),
    guide(
        "debian_in_place",
        "after an upgrade in place, or going back, the unit has lost its drop-in",
        in_place::run,
    )
    .needs(&[Need::Debian, Need::Packages, Need::From15To17]),
    Scenario::new(
        "command_service",
        "the commands in a unit's drop-in do not start or stop the server, or --remove leaves the drop-in",
        stand_in::run,
    )
    .needs(&[Need::Root, Need::Debian]),
];
