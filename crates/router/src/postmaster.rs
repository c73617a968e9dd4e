//! The postmaster whose life bounds the router's. An in-place restart keeps its process, so the router lives on.

/// A process, identified by its id and start time, since ids are reused.
pub(crate) struct Postmaster {
    pub(crate) pid: i32,
    started: Option<String>,
}

impl Postmaster {
    pub(crate) fn new(pid: i32) -> Postmaster {
        Postmaster {
            pid,
            started: start_time(pid).ok().flatten(),
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        match start_time(self.pid) {
            Ok(started) => started.is_some() && started == self.started,
            // Running out of descriptors must not end the router.
            Err(error) => error.kind() != std::io::ErrorKind::NotFound,
        }
    }
}

/// None for a zombie.
fn start_time(pid: i32) -> std::io::Result<Option<String>> {
    let stat = std::fs::read(format!("/proc/{pid}/stat"))?;
    let stat = String::from_utf8_lossy(&stat);
    // The state follows the name, which stands in parentheses and may hold anything.
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let is_alive = !matches!(fields.next(), Some("Z" | "X"));
    Ok(fields.nth(18).filter(|_| is_alive).map(str::to_owned))
}
