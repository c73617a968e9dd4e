//! The report of a journey that has found a fault.

use std::fs;
use std::path::Path;

use testkit::account::POSTGRES;

use super::deployment::{APPLICATION, Deployment};

const JOURNAL: &str = "journalctl -q -o short-precise -u 'postgresql*' -u 'pg_ha*' -u consumer";
const SERVER_LOGS: &str = "tail -v -n +1 /var/lib/postgresql/*.log /var/log/postgresql/*.log";
/// How many lines of each log the report has.
const TAIL: usize = 25;

/// The end of each running host's logs, and its status. The whole logs go into files in this directory.
pub(super) fn of_hosts(deployment: &Deployment<'_>, directory: &Path) -> String {
    let mut report = String::new();
    let has_power = |number: &usize| deployment.hosts.host(*number).is_ok_and(|host| host.is_on());
    for host in (1..=deployment.hosts.switch.members()).filter(has_power) {
        let output = |user, script: &str| {
            let text = deployment.ask(host, user, &format!("({script}) 2>&1 || true"));
            text.unwrap_or_else(|error| format!("{error:#}"))
        };
        for (name, script) in [("journal", JOURNAL), ("log", SERVER_LOGS)] {
            let file = directory.join(format!("db{host}.{name}"));
            _ = fs::write(&file, output("root", script));
            report += &format!(
                "\n---- {}\n{}",
                file.display(),
                testkit::command::tail(&file, TAIL)
            );
        }
        if host != APPLICATION {
            let status = output(POSTGRES, "timeout 20 pg_ha status; timeout 20 pg_ha doctor");
            report += &format!("\n---- status and doctor on db{host}\n{status}");
        }
    }
    report
}
