//! Injection points: named places at which a scenario pauses a process or makes it fail, to force a race.
//!
//! Only a build with the feature `injection_points` has them. docs/internals/testing.md describes their files.

/// Marks an injection point. Without the feature it leaves nothing, not even its name.
macro_rules! point {
    ($name:expr) => {{
        #[cfg(feature = "injection_points")]
        $crate::pg::injection::enabled::reach($name);
    }};
}
pub(crate) use point;

/// Marks a point in a starting postmaster, which can neither wait nor clean up there. If it is to fail, it exits.
macro_rules! crash_point {
    ($name:expr) => {{
        #[cfg(feature = "injection_points")]
        $crate::pg::injection::enabled::crash_if_armed($name);
    }};
}
pub(crate) use crash_point;

#[cfg(feature = "injection_points")]
pub(crate) mod enabled {
    use std::path::Path;
    use std::time::Duration;

    use pgrx::pg_sys;

    use crate::pg::{latch, server};

    /// The harness recognises a build with injection points by this text.
    const DIRECTORY_VARIABLE: &str = "PG_HA_INJECTION_DIRECTORY";
    const POLL_INTERVAL: Duration = Duration::from_millis(10);

    /// Does what the point is armed for, if anything. Only one process can rename its file, so it acts once. A hold
    /// stops every process.
    pub(crate) fn reach(name: &str) {
        let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) else {
            return;
        };
        let file = |state: &str| Path::new(&directory).join(format!("{name}.{state}"));
        let reached = file("reached");
        let take = |action: &str| std::fs::rename(file(action), &reached).is_ok();
        if file("hold").exists() {
            pause_while_exists(&file("hold"));
        } else if take("pause") {
            pgrx::log!("pg_ha pauses at injection point \"{name}\"");
            pause_while_exists(&reached);
        } else if take("fail") {
            let message = format!("error at injection point \"{name}\"");
            report!(ERRCODE_INTERNAL_ERROR, message).raise();
        }
    }

    pub(crate) fn crash_if_armed(name: &str) {
        let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) else {
            return;
        };
        let file = |state: &str| Path::new(&directory).join(format!("{name}.{state}"));
        if std::fs::rename(file("fail"), file("reached")).is_ok() {
            std::process::exit(1);
        }
    }

    /// Where interrupts are held, as after a commit, a pending one only ends the pause.
    fn pause_while_exists(file: &Path) {
        while file.exists() && !server::interrupt_requested() {
            latch::wait(POLL_INTERVAL);
        }
        // The waits may have consumed a wake-up that was meant for the caller.
        // SAFETY: MyLatch is this process's own latch, valid for its life.
        unsafe { pg_sys::SetLatch(pg_sys::MyLatch) };
        pgrx::check_for_interrupts();
    }
}
