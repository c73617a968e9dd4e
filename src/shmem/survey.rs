//! The parts of the primary's [survey](crate::group::survey) that other processes than the controller find.

use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use pg_ha_model::report::{Backups, Finding, Group};
use serde::{Deserialize, Serialize};

use super::databases;
use super::layout::Subscription;
use super::published::Published;
use crate::pg::{self, boottime};

/// The logical message in which a primary describes its [`Group`] to its subscribers.
pub(crate) const GROUP_MESSAGE: &str = "pg_ha.group";
/// The providers of further subscriptions stay unknown.
const MAX_PROVIDERS: usize = 32;
/// The doctor's findings that are passed on, and the bytes of each one's texts. They must fit into a packet.
const MAX_CHECKS: usize = 12;
const MAX_TEXT_BYTES: usize = 500;
/// Older parts count as unknown: their process has stopped renewing them.
const BACKUPS_LIFETIME: Duration = Duration::from_secs(60);
const DOCTOR_LIFETIME: Duration = Duration::from_secs(180);
/// The router asks for the doctor every 30 s while it has readers.
const READER_LIFETIME: Duration = Duration::from_secs(45);

#[repr(C)]
pub(crate) struct SurveyParts {
    /// Written by the supervisor.
    backups: Published<4096>,
    /// Written by the monitor.
    doctor: Published<32_768>,
    /// By the index of a subscription of the first database: its id and its provider's group. Written by its applier.
    providers: [Published<12_288>; MAX_PROVIDERS],
    /// When this server's router last asked for the doctor, in milliseconds of CLOCK_BOOTTIME; 0: never.
    read_at: AtomicU64,
    /// A session's doctor has found something else than the monitor's.
    is_doctor_outdated: AtomicBool,
}

/// A part, and when it was found in milliseconds of CLOCK_BOOTTIME.
#[derive(Serialize, Deserialize)]
struct Dated<T>(T, u64);

fn is_within(at: u64, lifetime: Duration) -> bool {
    u128::from(boottime::now_ms().saturating_sub(at)) < lifetime.as_millis()
}

impl<T> Dated<T> {
    fn within(self, lifetime: Duration) -> Option<T> {
        is_within(self.1, lifetime).then_some(self.0)
    }
}

/// The findings of one run of the monitor's doctor.
#[derive(Serialize, Deserialize)]
pub(crate) struct DoctorRun {
    /// A TimestampTz.
    pub(crate) at: i64,
    pub(crate) findings: Vec<Finding>,
}

fn parts() -> Option<&'static SurveyParts> {
    super::area().map(|area| &area.survey)
}

pub(crate) fn set_backups(backups: &Backups, findings: &[Finding]) {
    if let Some(parts) = parts() {
        parts.backups.set(&Dated((backups, findings), boottime::now_ms()));
    }
}

pub(crate) fn backups() -> Option<(Backups, Vec<Finding>)> {
    parts()?.backups.get::<Dated<_>>()?.within(BACKUPS_LIFETIME)
}

pub(crate) fn set_doctor(mut findings: Vec<Finding>) {
    findings.truncate(MAX_CHECKS);
    for finding in &mut findings {
        for text in [&mut finding.subject, &mut finding.found, &mut finding.advice] {
            if text.len() > MAX_TEXT_BYTES {
                text.replace_range(text.floor_char_boundary(MAX_TEXT_BYTES).., "...");
            }
        }
    }
    if let Some(parts) = parts() {
        let at = pg::now();
        parts
            .doctor
            .set(&Dated(DoctorRun { at, findings }, boottime::now_ms()));
    }
}

pub(crate) fn doctor() -> Option<DoctorRun> {
    parts()?.doctor.get::<Dated<_>>()?.within(DOCTOR_LIFETIME)
}

pub(crate) fn outdate_doctor() {
    if let Some(parts) = parts() {
        parts.is_doctor_outdated.store(true, Relaxed);
    }
}

pub(crate) fn take_outdated_doctor() -> bool {
    parts().is_some_and(|parts| parts.is_doctor_outdated.swap(false, Relaxed))
}

pub(crate) fn note_reader() {
    if let Some(parts) = parts() {
        parts.read_at.store(boottime::now_ms(), Relaxed);
    }
}

/// Whether this server's page or metrics are being read.
pub(crate) fn has_readers() -> bool {
    let read_at = parts().map_or(0, |parts| parts.read_at.load(Relaxed));
    read_at != 0 && is_within(read_at, READER_LIFETIME)
}

/// Stores the content of a [`GROUP_MESSAGE`]. One that a later release has made unreadable leaves the group unknown.
pub(crate) fn set_provider(stream: &Subscription, message: &[u8]) {
    let index = stream.index().filter(|_| !databases::is_further());
    if let Some(place) = index.and_then(|index| parts()?.providers.get(index)) {
        let group: Option<Group> = serde_json::from_slice(message).ok();
        place.set(&(stream.id.load(Acquire), group));
    }
}

/// What the provider of the first database's subscription with this index and id has last said.
pub(crate) fn provider(index: usize, id: i32) -> Option<Group> {
    let (stored, group): (i32, Option<Group>) = parts()?.providers.get(index)?.get()?;
    group.filter(|_| stored == id)
}
