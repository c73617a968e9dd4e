//! The activity of a running program, as `/proc` shows it. A program prints nothing while it reads WAL or flushes files,
//! but it uses the processor, or wakes up from one wait after another.

use std::fs;

use pg_ha_failover::rejoin::progress::Wait;

/// One look at a program.
pub(super) struct Activity {
    /// A number that changes while the program works.
    pub(super) counter: u64,
    /// What it waits for, if it does not work.
    pub(super) wait: Wait,
}

/// Looks at a program. `with_children`: it waits for the processes that it has started, so their work counts. Otherwise
/// the WAL that `pg_basebackup`'s second process receives would hide that the first one stands still.
pub(super) fn of(pid: u32, with_children: bool) -> Activity {
    let read = |pid: u32, file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let mut processes = vec![pid];
    if with_children {
        let children = read(pid, &format!("task/{pid}/children"));
        processes.extend(
            children
                .split_whitespace()
                .filter_map(|child| child.parse::<u32>().ok()),
        );
    }
    // Not those of the children: a WAL receiver also wakes up to send its status.
    let mut counter = sum_of(&read(pid, "status"), "voluntary_ctxt_switches:");
    let mut states = String::new();
    for process in processes {
        let stat = read(process, "stat");
        // The state follows the name, which stands in parentheses. The times are the 12th and 13th field from there.
        let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
        states.extend(fields.split_whitespace().next());
        let times = fields.split_whitespace().skip(11).take(2);
        counter = times
            .filter_map(|ticks| ticks.parse().ok())
            .fold(counter, u64::wrapping_add)
            .wrapping_add(sum_of(&read(process, "io"), "wchar:"));
    }
    let wait = if states.contains(['T', 't']) {
        Wait::Suspended
    } else if states.contains('D') {
        Wait::Disk
    } else {
        Wait::Source
    };
    Activity { counter, wait }
}

/// The sum of the numbers on the lines that begin with `label`.
fn sum_of(text: &str, label: &str) -> u64 {
    text.lines()
        .filter_map(|line| line.strip_prefix(label)?.trim().parse().ok())
        .fold(0, u64::wrapping_add)
}
