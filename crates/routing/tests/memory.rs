//! The limit for all clients' memory. It belongs to the process, so this file has one test.

use pg_ha_routing::memory::{self, Charge};
use pg_ha_routing::subscribers::{Notification, Subscribers};

const MB: usize = 1 << 20;

/// A pool's listener with one client, for which so many megabytes wait unless it was given up.
fn backlog(megabytes: usize) -> Subscribers<()> {
    let mut subscribers = Subscribers::default();
    subscribers.join(1, ());
    subscribers.subscribe(1, [b"a".to_vec()].into());
    let notification = Notification::new(&[&b"\0\0\0\0a\0"[..], &[b'x'; 8000]].concat());
    for notification in std::iter::repeat_n(notification, megabytes * 130).flatten() {
        subscribers.publish(notification, 0);
    }
    subscribers
}

#[test]
fn all_pools_share_one_limit_and_large_clients_meet_it_first() {
    let mut pools = [30, 30, 30, 30].map(backlog);
    let failed = pools.each_mut().map(|pool| pool.look(1).failure.is_some());
    assert_eq!(failed, [false, false, false, true]);

    let statements = Charge::new(10 * MB);
    assert!(memory::check(10 * MB, 0).is_err() && memory::check(MB / 2, 0).is_ok());
    memory::set_size(4096 * MB);
    assert!(memory::check(10 * MB, 0).is_ok());

    memory::set_size(256 * MB);
    drop((pools, statements));
    assert!(memory::check(0, 96 * MB).is_ok() && memory::check(0, 96 * MB + 1).is_err());
}
