//! The files that a group has had, by which an old file is kept from undoing a newer one.

use data_encoding::HEXLOWER;
use pg_ha_config::plan::Wanted;
use ring::digest::{SHA256, digest};

use super::connection::Connection;
use super::release;
use crate::terminal::error::{Error, Result};

const KEPT: &str = "32";
/// Takes the lock on the primary under which a file is applied, until the session ends.
pub(crate) const TRY_LOCK: &str = "pg_try_advisory_lock(hashtext('pg_ha up'), 0)";

/// The digest of a file's values. Comments, spelling and the order of keys do not count. Groups store it.
pub(crate) fn digest_of(wanted: &Wanted) -> String {
    let layout = &wanted.layout;
    let items = wanted.items.iter();
    let mut lines =
        Vec::from_iter(items.map(|it| format!("{}={}", it.key, it.value.as_deref().unwrap_or(""))));
    lines.extend(layout.database.iter().map(|it| format!("database={}", it.value)));
    let networks = layout.networks.iter().flat_map(|it| &it.value);
    lines.extend(networks.map(|network| format!("network={network}")));
    for (name, place) in &layout.members {
        let host = place.host.as_deref().unwrap_or_default();
        lines.push(format!(
            "member={name} {host} {} {}",
            place.port(),
            place.is_witness()
        ));
    }
    lines.sort();
    let rules = wanted.rules.iter().flatten();
    lines.extend(rules.map(|(_, rule)| format!("access={rule}")));
    HEXLOWER.encode(digest(&SHA256, lines.join("\0").as_bytes()).as_ref())
}

/// False on the catalog of `Release::PREVIOUS`.
pub(crate) fn is_kept(primary: &Connection) -> Result<bool> {
    release::stored_catalog_has(primary, "applied_files")
}

/// A file that the group has replaced is a revert on a host that has `seen` the present one, and on any other an old file.
fn is_old(newest_first: &[String], file: &str, seen: Option<&str>) -> bool {
    let present = newest_first.first().map(String::as_str);
    present != Some(file) && present != seen && newest_first.iter().any(|earlier| earlier == file)
}

pub(crate) fn refuse_old(primary: &Connection, file: &str, seen: Option<&str>) -> Result<()> {
    if !is_kept(primary)? {
        return Err(Error::new("the group's extension \"pg_ha\" is outdated")
            .hint("Upgrade all members, and run ALTER EXTENSION pg_ha UPDATE on the primary."));
    }
    let digests = primary.column("SELECT digest FROM ha.applied_files ORDER BY number DESC", &[])?;
    if !is_old(&digests, file, seen) {
        return Ok(());
    }
    Err(Error::new("the group has replaced this file with a newer one")
        .detail("This host has not run with the newer file, so it would undo changes that it does not know.")
        .hint("Give this host the present file. To go back to this one, run \"pg_ha config apply\" with it."))
}

/// The digest of the group's present file.
pub(crate) fn present(primary: &Connection) -> Result<Option<String>> {
    primary.value(
        "SELECT digest FROM ha.applied_files ORDER BY number DESC LIMIT 1",
        &[],
    )
}

/// Makes a file the present one.
pub(crate) fn record(primary: &Connection, file: &str) -> Result<()> {
    if present(primary)?.as_deref() == Some(file) {
        return Ok(());
    }
    let sql = "WITH next AS (SELECT coalesce(max(number), 0) + 1 AS number FROM ha.applied_files), \
                    old AS (DELETE FROM ha.applied_files WHERE number <= (SELECT number FROM next) - $2::integer) \
               INSERT INTO ha.applied_files SELECT number, $1 FROM next";
    primary.execute(sql, &[&file, &KEPT])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::configuration::file;

    #[test]
    fn only_a_host_that_has_seen_the_present_file_can_revert_it() {
        let history = ["c", "b", "a"].map(str::to_owned);
        for (file, seen, is_refused) in [
            ("c", None, false),
            ("d", Some("a"), false),
            ("a", Some("c"), false),
            ("a", Some("a"), true),
            ("a", Some("b"), true),
            ("b", None, true),
        ] {
            assert_eq!(is_old(&history, file, seen), is_refused, "{file} after {seen:?}");
        }
    }

    #[test]
    fn the_digest_is_that_of_the_values() {
        let of = |text| digest_of(&file::parse(text).unwrap());
        let plain = of("[members.a]\nhost = 'a'\n[parameters]\njit = 'off'\nwork_mem = '8MB'");
        let same = "# ours\r\n[parameters]\r\nwork_mem = \"8MB\"\r\njit = 'off'\r\n[members.a]\r\nhost = 'a'\r\nport = 5432";
        assert_eq!(of(same), plain);
        assert_ne!(
            of("[members.a]\nhost = 'b'\n[parameters]\njit = 'off'\nwork_mem = '8MB'"),
            plain
        );
        assert_ne!(of("[members.a]\nhost = 'a'\n[parameters]\njit = 'off'"), plain);
    }
}
