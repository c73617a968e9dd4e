//! pg_ha's drop-ins: for the server's unit, for tunnels, and for Debian's unattended upgrades.
//!
//! They outlive the package and its releases. So a server also stops cleanly without the command, and upgrades go on.
//!
//! Nothing in the server's unit runs as root. All its commands share one environment, whose files the server's user may own.

use std::fs;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::unit::{self, Unit};
use crate::host::{directory, programs};
use crate::terminal::error::{Error, Result};

pub(super) const UNITS: &str = "/etc/systemd/system";
pub(super) const APT_UNIT: &str = "apt-daily-upgrade.service";
/// It sorts before `override.conf`, so that the user's settings win.
pub(super) const FILE: &str = "50-pg_ha.conf";
const HEADING: &str =
    "# Written by \"pg_ha service\". Put your own settings into another file, with \"systemctl edit\".\n";
/// Begins the line from which [`installed`] reads the drop-in back.
const RECORD: &str = "# pg_ha: ";
/// The exit status by which the hook skips an unattended upgrade. No failure has it.
pub(crate) const SKIP_UPGRADE: i32 = 75;
/// The one by which it keeps the server from starting, and the unit from starting a second one.
pub(crate) const REFUSE_START: i32 = 78;

/// A server under its unit, as the drop-ins describe it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DropIn {
    pub(crate) unit: Unit,
    pub(crate) data_directory: String,
    pub(crate) user: String,
    /// Only if the command would not find it by itself.
    pub(crate) bindir: Option<String>,
    /// In seconds.
    pub(crate) turn_timeout: Option<u32>,
}

/// A drop-in on this host.
pub(crate) struct Installed {
    /// The unit's full name.
    pub(crate) name: String,
    pub(crate) drop_in: DropIn,
}

pub(crate) fn installed() -> Vec<Installed> {
    let entries = fs::read_dir(UNITS).into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| {
        Some(Installed {
            name: entry.file_name().to_str()?.strip_suffix(".d")?.to_owned(),
            drop_in: DropIn::parse(&fs::read_to_string(entry.path().join(FILE)).ok()?)?,
        })
    });
    let mut all = Vec::from_iter(all);
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

/// The names of the units whose data directory is not known to be gone, as after `pg_dropcluster`.
pub(crate) fn members() -> Vec<String> {
    let mut all = installed();
    all.retain(|found| {
        Path::new(&found.drop_in.data_directory)
            .try_exists()
            .unwrap_or(true)
    });
    all.into_iter().map(|found| found.name).collect()
}

/// The drop-in of a data directory, which need not exist any more. Not for root, since it follows the user's links.
pub(crate) fn of(data_directory: &Path) -> Option<Installed> {
    let mut all = installed().into_iter();
    all.find(|found| unit::is_same_directory(Path::new(&found.drop_in.data_directory), data_directory))
}

pub(super) fn unit_file(name: &str) -> PathBuf {
    format!("{UNITS}/{name}.d/{FILE}").into()
}

/// The directory of a unit's drop-ins, if it is still there.
pub(crate) fn remaining_directory(name: &str) -> Option<PathBuf> {
    Some(unit_file(name).parent()?.to_owned()).filter(|directory| directory.exists())
}

/// The drop-ins by which the tunnels outlast a server. Only a template's own drop-in reaches all its instances.
pub(super) fn tunnel_files(name: &str) -> [PathBuf; 4] {
    let stem = name.trim_end_matches(".service");
    ["wg-quick", "openvpn", "openvpn-client", "openvpn-server"]
        .map(|template| format!("{UNITS}/{template}@.service.d/50-pg_ha-{stem}.conf").into())
}

pub(super) fn tunnel_text(name: &str) -> String {
    format!("{HEADING}\n[Unit]\n# The server's planned stop may need this tunnel.\nBefore={name}\n")
}

pub(super) fn apt_file(name: &str) -> PathBuf {
    let stem = name.trim_end_matches(".service");
    format!("{UNITS}/{APT_UNIT}.d/50-pg_ha-{stem}.conf").into()
}

impl DropIn {
    fn parse(text: &str) -> Option<DropIn> {
        serde_json::from_str(text.lines().find_map(|line| line.strip_prefix(RECORD))?).ok()
    }

    /// Whether it is this server's in another major version, as before an upgrade in place or after going back.
    pub(crate) fn is_other_version_of(&self, other: &DropIn) -> bool {
        let without_version = |drop_in: &DropIn| {
            let major = programs::major_in(Path::new(&drop_in.data_directory))?;
            Some(drop_in.data_directory.replacen(&format!("/{major}"), "", 1))
        };
        self.user == other.user
            && self.data_directory != other.data_directory
            && without_version(self).is_some_and(|path| Some(path) == without_version(other))
    }

    /// Fails unless its texts can be written into a unit.
    pub(super) fn check(&self) -> Result<()> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if self.user.starts_with('-') || !self.user.chars().all(is_plain) {
            return Err(Error::new(format!("cannot run a unit as user {:?}", self.user)));
        }
        for text in std::iter::once(&self.data_directory).chain(&self.bindir) {
            let path = Path::new(text);
            if directory::absolute(path)? != path
                || path.components().any(|part| part == Component::ParentDir)
            {
                return Err(Error::new(format!("cannot use the path {text:?} in a unit"))
                    .hint("Name it without \"..\"."));
            }
        }
        Ok(())
    }

    /// The options by which the command finds the server.
    fn server_options(&self) -> String {
        let bindir = self
            .bindir
            .as_ref()
            .map(|path| format!(" --bindir {}", word(path)));
        format!(
            "--pgdata {}{}",
            word(&self.data_directory),
            bindir.unwrap_or_default()
        )
    }

    /// `program` is the path of this command.
    pub(super) fn unit_text(&self, program: &str) -> String {
        let (program, server, user) = (word(program), self.server_options(), &self.user);
        let record = serde_json::to_string(self).unwrap_or_default();
        let timeout = self
            .turn_timeout
            .map(|seconds| format!(" --turn-timeout {seconds}"));
        let timeout = timeout.unwrap_or_default();
        // The prefix belongs inside the quotes.
        let hook = program.replacen('"', "\"-", 1);
        let check = format!(
            "# Refuses a member that would not load pg_ha, and fails for no other reason.\n\
             ExecStartPre=/bin/sh -c '\"$$@\"; test $$? != {REFUSE_START}' sh {program} service-hook start --user {user} {server}\n"
        );
        let particular = match self.unit {
            Unit::Debian { .. } => "# The unit ignores a failed start, and could then wait for ever. A server may still be recovering.\n\
                 ExecStart=\n\
                 ExecStart=/bin/sh -c 'pg_ctlcluster --skip-systemctl-redirect %i start || pg_ctlcluster %i status'\n\
                 # If the server still runs then, a fast shutdown.\n\
                 ExecStop=-/bin/sh -c 'test -z \"$$MAINPID\" || pg_ctlcluster --skip-systemctl-redirect -m fast %i stop'\n\
                 # The unit ignores the server's exit status. This tells a crash from a shutdown.\n\
                 ExecStopPost=/bin/sh -c 'test \"$$EXIT_STATUS\" = 0'\n"
                .to_owned() + &check,
            Unit::Pgdg { .. } => "# After an interrupted rewind the data directory fails the unit's check. The server repairs it.\n\
                 ExecStartPre=\n\
                 # Longer than the wait for a turn.\n\
                 TimeoutStopSec=1h\n"
                .to_owned() + &check,
            Unit::Own => format!("ExecStart=\nExecStart={program} start --foreground {server}\n"),
        };
        format!(
            "{HEADING}{RECORD}{record}\n\n\
             [Unit]\n\
             StartLimitIntervalSec=0\n\
             # A planned stop talks to the other members, and asks systemd whether the host powers off.\n\
             After=network.target nss-lookup.target dbus.service\n\
             After=tailscaled.service zerotier-one.service nebula.service strongswan.service ipsec.service\n\n\
             [Service]\n\
             User={user}\n\
             # Leaves alone a server that was started by hand, instead of failing until that is stopped.\n\
             ExecCondition=/bin/sh -c '\"$$@\"; test $$? != {REFUSE_START}' sh {program} service-hook condition --user {user} {server}\n\
             Restart=on-failure\n\
             RestartSec=2\n\
             # A server that was shut down stays down, also if another command of the unit fails.\n\
             RestartPreventExitStatus=0\n\
             # PostgreSQL recovers from a killed backend by itself.\n\
             OOMPolicy=continue\n\
             # A planned stop.\n\
             ExecStop=\n\
             ExecStop={hook} service-hook stop --user {user} {server}{timeout}\n\
             {particular}"
        )
    }

    pub(super) fn apt_text(&self, program: &str) -> String {
        format!(
            "{HEADING}\n\
             [Service]\n\
             # Skips the run while the group cannot spare this member, and for no other reason.\n\
             ExecCondition=/bin/sh -c '\"$$@\"; test $$? != {SKIP_UPGRADE}' sh {} service-hook upgrade --user {} {}\n",
            word(program),
            self.user,
            self.server_options()
        )
    }
}

/// A path that [`directory::absolute`] has accepted, as one word of a unit's command line.
fn word(path: &str) -> String {
    format!("\"{}\"", path.replace('%', "%%"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(data_directory: &str) -> DropIn {
        DropIn {
            unit: Unit::Own,
            data_directory: data_directory.to_owned(),
            user: "postgres".to_owned(),
            bindir: None,
            turn_timeout: Some(90),
        }
    }

    #[test]
    fn a_path_stays_one_word_and_the_drop_in_is_read_back() {
        let drop_in = own("/srv/100%n of o'clock");
        drop_in.check().unwrap();
        let text = drop_in.unit_text("/usr/bin/pg_ha");
        let stop = "ExecStop=\"-/usr/bin/pg_ha\" service-hook stop --user postgres \
                    --pgdata \"/srv/100%%n of o'clock\" --turn-timeout 90";
        assert!(text.lines().any(|line| line == stop), "{text}");
        assert_eq!(DropIn::parse(&text), Some(drop_in));
    }

    #[test]
    fn a_unit_that_starts_the_server_by_itself_asks_first() {
        let cluster = "main".to_owned();
        for unit in [Unit::Debian { major: 15, cluster }, Unit::Pgdg { major: 15 }] {
            let text = DropIn { unit, ..own("/a") }.unit_text("/usr/bin/pg_ha");
            let last = text.lines().rfind(|line| line.starts_with("ExecStartPre="));
            let wanted = "ExecStartPre=/bin/sh -c '\"$$@\"; test $$? != 78' sh \"/usr/bin/pg_ha\" service-hook start \
                          --user postgres --pgdata \"/a\"";
            assert_eq!(last, Some(wanted));
        }
    }

    #[test]
    fn texts_that_would_change_the_unit_are_refused() {
        for path in ["/a\nUser=root", "/a\"", "/a\\", "/$HOME", "a", "/a/../b", ""] {
            assert!(own(path).check().is_err(), "{path:?}");
            let bindir = Some(path.to_owned());
            assert!(DropIn { bindir, ..own("/a") }.check().is_err(), "{path:?}");
        }
        let user = "a b".to_owned();
        assert!(DropIn { user, ..own("/a") }.check().is_err());
    }

    #[test]
    fn only_the_version_may_differ_in_a_predecessor() {
        let new = own("/var/lib/postgresql/17/main");
        assert!(own("/var/lib/postgresql/15/main").is_other_version_of(&new));
        for other in [
            "/var/lib/postgresql/17/main",
            "/var/lib/postgresql/15/other",
            "/srv/15/main",
        ] {
            assert!(!own(other).is_other_version_of(&new), "{other}");
        }
    }
}
