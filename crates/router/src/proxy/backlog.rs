//! Backlogs: the logins that a server has not begun to answer.
//!
//! After a failover all pools log in at once. If they all waited in the server's listen queue, they would time out there, and
//! the server would spend its time on connections that the router has given up. So the rest wait in the router.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use socket2::SockAddr;

use crate::host::lock;

/// The most logins in one server's backlog. Each leaves it by the timeouts of [`dial`](super::dial) at the latest.
const LIMIT: usize = 64;

#[derive(Default)]
pub(super) struct Backlogs(Mutex<HashMap<SockAddr, Arc<Backlog>>>);

#[derive(Default)]
struct Backlog {
    length: Mutex<usize>,
    has_room: Condvar,
}

/// A login's place in a backlog, until it is dropped.
pub(super) struct Place(Arc<Backlog>);

impl Backlogs {
    /// Waits for room.
    pub(super) fn enter(&self, server: &SockAddr) -> Place {
        let backlog = {
            let mut all = lock(&self.0);
            all.retain(|_, backlog| Arc::strong_count(backlog) > 1);
            Arc::clone(all.entry(server.clone()).or_default())
        };
        let length = backlog
            .has_room
            .wait_while(lock(&backlog.length), |length| *length >= LIMIT);
        *length.unwrap_or_else(PoisonError::into_inner) += 1;
        Place(backlog)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        *lock(&self.0.length) -= 1;
        self.0.has_room.notify_one();
    }
}
