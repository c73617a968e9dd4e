//! A copy of a member's volume, or one that has moved: how it is recognized, and how it is detached from its group.
//!
//! It has the addresses and passwords of the original's members, regions and archive, so its server must not start.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use pg_ha_backup_policy::config::DISCARD_COMMAND;
use pg_ha_backup_policy::wal::{self, History};
use pg_ha_consensus::{Record, decode_command};
use pg_ha_model::group::{Command, MemberChange};
use pg_ha_model::{Conninfo, Lsn, auto_conf};

use super::children::Child;
use super::member::{Address, LONE_HOST, Member, Role};
use super::volume::{self, Volume};
use super::{configuration, record};
use crate::host::directory;
use crate::terminal::error::{Context, Error, Result};

pub(super) const HINT: &str = "To make moved or copied volumes a group of their own, start all of them with \
                               PG_HA_DETACH=true; in the Helm chart, set detach=true.";

pub(super) fn moved(former: &Address, present: &Address) -> Error {
    Error::new("the volume was moved or copied from another address")
        .detail(format!(
            "Its group knows it as {former}, and this member is {present}. It would contact the original's members."
        ))
        .hint(format!("Give the member its former address, or an empty volume. {HINT}"))
}

/// The address of the volume of node `name`, if the member has another.
pub(super) fn former_address(member: &Member, volume: &Volume, name: &str) -> Option<Address> {
    let recorded = volume.record.get(record::ADDRESS);
    let recorded = recorded.and_then(|text| Address::parse(&text, 5432).ok());
    if recorded.as_ref() == Some(&member.address) {
        return None;
    }
    // An old volume has no record, and ha.node_set() may have announced a new address.
    let mut known = addresses_in_log(volume, name);
    let is_known = known.contains(&member.address);
    let former = recorded.or(known.pop()).filter(|_| !is_known)?;
    // A lone container gets an address when it gets peers.
    let was_alone = former.host == LONE_HOST && former.port == member.address.port;
    (!was_alone).then_some(former)
}

/// The addresses that the Raft log has for a node, oldest first.
fn addresses_in_log(volume: &Volume, name: &str) -> Vec<Address> {
    let file = std::fs::read(volume.state.join("consensus")).unwrap_or_default();
    let (mut id, mut dsns) = (None, Vec::new());
    for payload in pg_ha_model::record::decode_all(&file).0 {
        let members = match Record::decode(payload) {
            Ok(Record::Snapshot { state, .. }) => state.members.into_values().collect(),
            Ok(Record::Entry(entry)) => match decode_command(&entry.command) {
                Ok(Command::AddLearner(member)) => vec![member],
                Ok(Command::SetMember {
                    node,
                    change: MemberChange::Dsn(dsn),
                }) if Some(node) == id => {
                    dsns.push(dsn);
                    continue;
                }
                _ => continue,
            },
            _ => continue,
        };
        for member in members.into_iter().filter(|member| member.name == name) {
            id = Some(member.id.node);
            dsns.push(member.dsn);
        }
    }
    let address = |dsn: &String| Address::of(&Conninfo::parse(dsn).ok()?);
    dsns.iter().filter_map(address).collect()
}

/// Fails if the member must not even ask its peers, or could not be detached.
pub(super) fn require_detachable(member: &Member, volume: &Volume) -> Result<()> {
    if !member.peers.contains(&member.address) {
        return Err(
            Error::new("cannot detach the volume, because this member is not among its peers")
                .detail(format!(
                    "Its address is {}, so the peers may be the original's.",
                    member.address
                ))
                .hint("List the copies in PG_HA_PEERS."),
        );
    }
    if volume.data.join("pg_ha_sharded").exists() {
        Err(Error::new("cannot detach a volume of a sharded cluster")
            .hint("Restore all groups to one restore point, with \"pg_ha restore\"."))
    } else {
        Ok(())
    }
}

/// The newest timeline of which the volume has WAL.
fn newest_timeline(volume: &Volume) -> Result<u32> {
    let path = volume.data.join("pg_wal");
    let entries = std::fs::read_dir(&path).context(|| format!("could not read \"{}\"", path.display()))?;
    let names = entries
        .flatten()
        .flat_map(|entry| entry.file_name().into_string());
    let timelines = names.filter(|name| wal::is_segment_name(name));
    let newest = timelines.filter_map(|name| wal::timeline_of(&name)).max();
    newest.ok_or_else(|| Error::new(format!("directory \"{}\" has no WAL", path.display())))
}

/// The timeline and position of the last WAL record. `None` for a witness, and in the middle of a rewind or re-clone.
pub(super) fn wal_end(member: &Member, volume: &Volume) -> Result<Option<(u32, u64)>> {
    if member.role == Role::Witness || volume.state.join("rejoin").exists() {
        return Ok(None);
    }
    let (timeline, directory) = (newest_timeline(volume)?, volume.data.join("pg_wal"));
    let control = volume.programs.control_data(&volume.data)?;
    let checkpoint = control
        .field("Latest checkpoint location")?
        .parse()
        .ok()
        .map(|lsn: Lsn| lsn.0);
    let history = std::fs::read_to_string(directory.join(wal::history_name(timeline))).unwrap_or_default();
    let fork = History::parse(timeline, &history)
        .past
        .last()
        .map(|(_, lsn)| *lsn);
    let start = checkpoint.max(fork).unwrap_or_default();

    let mut waldump = volume.programs.command("pg_waldump");
    waldump.args([
        format!("--timeline={timeline}"),
        format!("--start={}", Lsn(start)),
    ]);
    // It reports the end of the WAL as an error.
    waldump
        .arg("--path")
        .arg(directory)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut waldump = waldump
        .spawn()
        .context(|| "could not run pg_waldump".to_owned())?;
    let lines = waldump
        .stdout
        .take()
        .into_iter()
        .flat_map(|output| BufReader::new(output).split(b'\n'));
    let positions = lines.map_while(|line| line.ok());
    let last = positions
        .filter_map(|line| position_after(&String::from_utf8_lossy(&line), " lsn: "))
        .max();
    waldump
        .wait()
        .context(|| "could not wait for pg_waldump".to_owned())?;
    Ok(Some((timeline, last.unwrap_or(start))))
}

fn position_after(line: &str, label: &str) -> Option<u64> {
    let text = line.split_once(label)?.1.split(',').next()?;
    Some(text.trim().parse::<Lsn>().ok()?.0)
}

/// Makes the copy a server of its own, as a restored backup is.
pub(super) fn detach(member: &Member, volume: &Volume) -> Result<()> {
    // Its recovery may need the libraries that they name.
    let settings = configuration::settings(member, &volume.sockets());
    volume.server().write_container_settings(&settings.text())?;
    let mut command = volume.backup_program();
    command.args(["detach", "--pgdata"]).arg(&volume.data);
    command.arg(format!("--timeline={}", newest_timeline(volume)?));
    command.arg(format!("--port={}", member.address.port));
    if Child::spawn(&mut command)?.wait() != 0 {
        return Err(Error::new("could not detach the volume")
            .hint("The reason is above. To use another member's data, give this one an empty volume."));
    }
    // The backup location may still be the original's, which refuses the new group. WAL must not pile up meanwhile.
    directory::edit_file(&volume.data.join("postgresql.conf"), |text| {
        auto_conf::change(text, &[("archive_command", Some(DISCARD_COMMAND))])
    })?;
    volume::remove_tree(&volume.state)
}
