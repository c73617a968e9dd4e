//! Fresher feedback: when a busy standby tells its upstream its horizon, between the walreceiver's own reports.
//!
//! The walreceiver reports at most once a second. Until then the primary prunes no newer row version, so every update of a
//! hot row reads hundreds of them. The additional reports are the walreceiver's own message on its own stream. They thus
//! arrive in order, and move the xmin and the catalog xmin together: a logical slot that a standby has just got is covered
//! by the old xmin until the catalog xmin names it.

use super::precedes;

/// A report is worth its message when the horizon has advanced by this many transactions.
const STEP: u32 = 64;
/// Microseconds between two looks at the horizon, each of which reads the array of processes.
const INTERVAL: u64 = 10_000;

/// The length of the message "hot standby feedback".
pub const REPORT_BYTES: usize = 25;

/// What a standby's queries and slots need, those of its own standbys included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Horizon {
    /// The oldest transaction whose deleted rows it needs.
    pub xmin: u32,
    /// The same for catalog rows alone; 0: none.
    pub catalog_xmin: u32,
    /// Its next transaction id with the epoch, read after the others.
    pub next: u64,
}

impl Horizon {
    /// The message that reports it. `time` is the sender's clock.
    pub fn report(self, time: i64) -> [u8; REPORT_BYTES] {
        let mut message = [b'h'; REPORT_BYTES];
        message[1..9].copy_from_slice(&time.to_be_bytes());
        message[9..17].copy_from_slice(&self.with_epoch(self.xmin).to_be_bytes());
        message[17..].copy_from_slice(&self.with_epoch(self.catalog_xmin).to_be_bytes());
        message
    }

    /// A transaction id in the upper half, and its epoch in the lower.
    fn with_epoch(self, xid: u32) -> u64 {
        let age = (self.next as u32).wrapping_sub(xid);
        self.next.wrapping_sub(u64::from(age)).rotate_left(32)
    }
}

/// The xmin and the catalog xmin in a message, if it is a report.
pub fn reported(message: &[u8]) -> Option<(u32, u32)> {
    let fields = message.strip_prefix(b"h")?;
    let at = |offset: usize| Some(u32::from_be_bytes(*fields.get(offset..)?.first_chunk()?));
    at(8).zip(at(16))
}

/// The sender's clock in a message, if it is a standby status update. It follows three positions.
fn status_time(message: &[u8]) -> Option<i64> {
    let time = message.strip_prefix(b"r")?.get(24..)?.first_chunk()?;
    Some(i64::from_be_bytes(*time))
}

/// What a walreceiver has reported.
#[derive(Debug, Clone, Copy)]
pub struct Feedback {
    /// The last xmin. 0 while the walreceiver itself reports none: it alone decides whether there is feedback.
    xmin: u32,
    looked_at: i64,
}

impl Feedback {
    /// Before the first message.
    pub const NONE: Feedback = Feedback {
        xmin: 0,
        looked_at: 0,
    };

    /// Notes a message that the walreceiver has sent, and returns the report that is to follow it.
    pub fn after(&mut self, message: &[u8], read: impl FnOnce() -> Horizon) -> Option<[u8; REPORT_BYTES]> {
        if let Some((xmin, _)) = reported(message) {
            self.xmin = xmin;
        }
        let now = status_time(message)?;
        if self.xmin == 0 || now.abs_diff(self.looked_at) < INTERVAL {
            return None;
        }
        self.looked_at = now;
        let horizon = read();
        if precedes(horizon.xmin, self.xmin.wrapping_add(STEP)) {
            return None;
        }
        self.xmin = horizon.xmin;
        Some(horizon.report(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn horizon(xmin: u32) -> Horizon {
        Horizon {
            xmin,
            catalog_xmin: 0,
            next: u64::from(xmin),
        }
    }

    /// The xmin that follows a status update.
    fn after_status(feedback: &mut Feedback, millis: i64, xmin: u32) -> Option<u32> {
        let status = [&[b'r'; 25][..], &(millis * 1000).to_be_bytes(), &[0]].concat();
        let report = feedback.after(&status, || horizon(xmin))?;
        reported(&report).map(|(xmin, _)| xmin)
    }

    fn after_own_report(feedback: &mut Feedback, xmin: u32) {
        assert_eq!(feedback.after(&horizon(xmin).report(0), || horizon(9999)), None);
    }

    #[test]
    fn only_a_reported_xmin_is_advanced_and_only_by_enough() {
        let mut feedback = Feedback::NONE;
        assert_eq!(after_status(&mut feedback, 100, 1000), None);
        after_own_report(&mut feedback, 1000);
        assert_eq!(after_status(&mut feedback, 200, 1063), None);
        assert_eq!(after_status(&mut feedback, 209, 1500), None);
        assert_eq!(after_status(&mut feedback, 210, 1064), Some(1064));
        assert_eq!(after_status(&mut feedback, 300, 900), None);
        assert_eq!(
            after_status(&mut feedback, 50, 1200),
            Some(1200),
            "the clock was set"
        );
        after_own_report(&mut feedback, 0);
        assert_eq!(after_status(&mut feedback, 400, 2000), None);
        after_own_report(&mut feedback, u32::MAX - 10);
        assert_eq!(after_status(&mut feedback, 500, 20), None);
        assert_eq!(after_status(&mut feedback, 600, 60), Some(60));
    }

    #[test]
    fn each_transaction_is_reported_with_its_own_epoch() {
        let horizon = Horizon {
            xmin: 5,
            catalog_xmin: 0xffff_fff0,
            next: 0x7_0000_0005,
        };
        let wanted = b"h\0\0\0\0\0\0\0\x09\0\0\0\x05\0\0\0\x07\xff\xff\xff\xf0\0\0\0\x06";
        assert_eq!(horizon.report(9), *wanted);
        assert_eq!(reported(wanted), Some((5, 0xffff_fff0)));
    }
}
