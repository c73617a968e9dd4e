//! callgrind: servers that run under it, and what one of their processes executes between two moments.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::run;
use testkit::instance::Instance;

use super::site::Site;
use super::{DATABASE, LIMIT, mesh};

const PAGE: u64 = 4096;

/// A postmaster under callgrind. Dropping it kills the server.
pub(super) struct Postmaster {
    child: Child,
    running: Option<Guard>,
}

impl Drop for Postmaster {
    fn drop(&mut self) {
        self.running = None;
        // A zombie would keep the next server from taking its socket.
        _ = self.child.wait();
    }
}

/// Restarts a server under callgrind, with these options.
pub(super) fn restart(site: &Site<'_>, server: &Instance, options: &[String]) -> Result<Postmaster> {
    server.configure("fsync = off\n")?;
    run(server
        .client("pg_ctl")
        .args(["stop", "-D"])
        .arg(&server.paths.data))?;
    if server.is_running() {
        server.kill_server()?;
    }
    // Not `launch_under`: valgrind would count the program that changes the user.
    let mut valgrind = site.user.command("valgrind");
    valgrind.args(["--quiet", "--tool=callgrind"]).args(options);
    valgrind
        .arg(server.paths.bin.join("postgres"))
        .arg("-D")
        .arg(&server.paths.data);
    let log = fs::File::options()
        .create(true)
        .append(true)
        .open(&server.paths.log)?;
    let child = valgrind.env("LC_ALL", "C").stderr(log).spawn()?;
    let postmaster = Postmaster {
        running: Some(cleanup::guard(Resource::Process(child.id()))),
        child,
    };
    server.wait_for(DATABASE, "its start", "SELECT true", LIMIT)?;
    Ok(postmaster)
}

/// The options with which a process dumps its counts whenever it waits for an advisory lock, or reloads its settings.
pub(super) fn dumping(site: &Site<'_>) -> Vec<String> {
    let fixed = format!(
        "--dump-before=pg_advisory_xact_lock_int8 --dump-before=ProcessConfigFile {AFTER_RELOAD} {WITHOUT_STATISTICS} \
         --dump-instr=yes --dump-line=no --compress-pos=no --compress-strings=no"
    );
    let files = format!("--callgrind-out-file={}/callgrind.%p", site.directory.display());
    fixed.split(' ').map(str::to_owned).chain([files]).collect()
}

/// The server flushes its statistics once a second, so their cost for one transaction would grow with the machine's load.
const WITHOUT_STATISTICS: &str = "--toggle-collect=pgstat_report_stat --collect-atstart=yes";

/// The dump that this option causes has only the work of the reload, and is ignored.
const AFTER_RELOAD: &str = "--dump-after=ProcessConfigFile";

/// The complete dumps of a process that have not been taken.
fn dumps(site: &Site<'_>, pid: u32) -> Vec<(PathBuf, String)> {
    let prefix = format!("callgrind.{pid}.");
    let files = fs::read_dir(site.directory).into_iter().flatten().flatten();
    files
        .filter(|file| file.file_name().to_string_lossy().starts_with(&prefix))
        .filter_map(|file| Some((file.path(), fs::read_to_string(file.path()).ok()?)))
        .filter(|(_, dump)| dump.contains("\ntotals: ") && !dump.contains(AFTER_RELOAD))
        .collect()
}

/// What a process has executed from the last call up to its last dump, for each of so many transactions.
pub(super) fn take(site: &Site<'_>, pid: u32, transactions: usize) -> Result<Profile> {
    let mut all = String::new();
    for (file, dump) in dumps(site, pid) {
        all.push_str(&dump);
        fs::remove_file(file)?;
    }
    ensure!(!all.is_empty(), "callgrind has written no dump");
    Profile::parse(&all, transactions as u64).context("could not parse callgrind's dump")
}

/// Like [`take`], after `cause` has made the process dump.
pub(super) fn take_after(
    site: &Site<'_>,
    pid: u32,
    transactions: usize,
    cause: impl FnOnce() -> Result<()>,
) -> Result<Profile> {
    let earlier = dumps(site, pid).len();
    cause()?;
    let has_dumped = || dumps(site, pid).len() > earlier;
    ensure!(
        testkit::poll(mesh::LIMIT, Duration::from_millis(100), has_dumped),
        "process {pid} does not dump"
    );
    take(site, pid, transactions)
}

/// What one transaction executes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Profile {
    pub(super) instructions: u64,
    /// The pages of pg_ha's library or router with an instruction that at least every second transaction executes.
    pub(super) pages: BTreeSet<u64>,
    /// The functions with such an instruction.
    pub(super) functions: BTreeSet<String>,
}

impl Profile {
    fn parse(dump: &str, transactions: u64) -> Option<Profile> {
        let (mut total, mut own) = (0, BTreeMap::<_, u64>::new());
        let (mut is_own, mut function) = (false, "");
        let mut lines = dump.lines();
        while let Some(line) = lines.next() {
            if let Some(object) = line.strip_prefix("ob=") {
                is_own = object.rsplit('/').next()?.starts_with("pg_ha");
            } else if let Some(name) = line.strip_prefix("fn=") {
                // The depth of a recursion may follow.
                function = name.split('\'').next()?;
            } else if line.starts_with("calls=") {
                // The next line has the cost of the called function, which is listed again.
                lines.next();
            } else if let Some((address, count)) = line.strip_prefix("0x").and_then(|it| it.split_once(' ')) {
                let (address, count) = (u64::from_str_radix(address, 16).ok()?, count.parse::<u64>().ok()?);
                total += count;
                if is_own {
                    *own.entry((address, function)).or_default() += count;
                }
            }
        }
        own.retain(|_, count| 2 * *count >= transactions);
        Some(Profile {
            instructions: total / transactions,
            pages: own.keys().map(|(address, _)| address / PAGE).collect(),
            functions: own.keys().map(|(_, function)| (*function).to_owned()).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_each_instruction_once_and_only_own_pages_that_are_in_regular_use() {
        let dump = "ob=/bin/postgres\nfn=ExecutorStart\n0x1000 100\ncob=/lib/pg_ha.so\ncfn=hook\ncalls=10 0x5000\n0x1004 99\n\n\
                    ob=/lib/pg_ha.so\nfn=hook\n0x5000 10\n0x5ff0 70\n0x7000 3\nfn=hook'2\n0x7000 3\nfn=rare\n0x9000 4\n\ntotals: 190\n";
        let expected = Profile {
            instructions: 19,
            pages: [5, 7].into(),
            functions: ["hook".to_owned()].into(),
        };
        assert_eq!(Profile::parse(dump, 10), Some(expected));
    }
}
