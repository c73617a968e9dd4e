//! The pools whose clients wait, as routers have reported them. Any role can pose as a router, so the server itself says
//! whose pool it is, and no role gets more than a part of the room.

use std::time::Duration;

use pg_ha_router_api::statistics::Stall;
use serde::{Deserialize, Serialize};

use super::text::Text;
use crate::pg::boottime;
use crate::pg::shmem::Guarded;

const PLACES: usize = 32;
const PLACES_OF_ROLE: usize = 12;
/// A report outlasts one repetition that fails.
const LIFETIME_MS: u64 = 5 * Stall::INTERVAL_US / 2000;

/// A router's report, with what the server knows about its session.
#[derive(Serialize, Deserialize)]
pub(crate) struct Reported {
    pub(crate) database: String,
    pub(crate) role_name: String,
    /// The router's address. None on a Unix socket.
    pub(crate) address: Option<String>,
    pub(crate) stall: Stall,
}

#[repr(C)]
struct Place {
    /// The OIDs of the role and the database, and the router's id.
    key: [u32; 3],
    /// In milliseconds of CLOCK_BOOTTIME.
    expires_at: u64,
    json: Text<{ Stall::MAX_BYTES + 2000 }>,
}

#[repr(C)]
pub(crate) struct Stalls(pub(super) Guarded<Places>);

#[repr(C)]
pub(super) struct Places([Place; PLACES]);

/// Replaces the report of this router about this pool. Without room it is dropped.
pub(crate) fn note(role: u32, database: u32, reported: &Reported) {
    let Some(area) = super::area() else { return };
    let (key, now) = ([role, database, reported.stall.router_id], boottime::now_ms());
    let json = serde_json::to_string(reported).unwrap_or_default();
    area.stalls.0.write(|Places(places)| {
        let own = places
            .iter()
            .filter(|place| place.key[0] == role && place.expires_at > now);
        let has_room = own.count() < PLACES_OF_ROLE;
        let free = || {
            places
                .iter()
                .position(|place| place.expires_at <= now && has_room)
        };
        let found = places
            .iter()
            .position(|place| place.key == key && place.expires_at > now);
        if let Some(place) = found.or_else(free).map(|index| &mut places[index]) {
            place.key = key;
            place.expires_at = if reported.stall.waiting > 0 {
                now + LIFETIME_MS
            } else {
                0
            };
            place.json.set(&json);
        }
    });
}

/// The reports that hold. Their times are as of now.
pub(crate) fn all() -> Vec<Reported> {
    let now = boottime::now_ms();
    let texts = super::area().map(|area| {
        area.stalls.0.read(|Places(places)| {
            let current = places.iter().filter(|place| place.expires_at > now);
            Vec::from_iter(current.map(|place| (place.json.as_str().to_owned(), place.expires_at - now)))
        })
    });
    let aged = |(json, left): (String, u64)| {
        let mut reported: Reported = serde_json::from_str(&json).ok()?;
        let age = Duration::from_millis(LIFETIME_MS.saturating_sub(left)).as_micros() as u64;
        let stall = &mut reported.stall;
        let of_clients = stall
            .clients
            .iter_mut()
            .filter_map(|client| client.busy_for_us.as_mut());
        for time in of_clients.chain([&mut stall.max_wait_us]) {
            *time = time.saturating_add(age);
        }
        Some(reported)
    };
    texts.into_iter().flatten().filter_map(aged).collect()
}
