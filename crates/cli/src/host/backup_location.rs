//! The locations that upgrades in place choose for backups: `postgresql_17`, `postgresql_17_2` and so on, within the first.

use pg_ha_model::text::shell_word;

use crate::terminal::output;

/// The major version and the attempt in the name of such a directory.
fn order(name: &str) -> Option<(u32, u32)> {
    let numbers = name.strip_prefix("postgresql_")?;
    let (major, attempt) = numbers.split_once('_').unwrap_or((numbers, "1"));
    Some((major.parse().ok()?, attempt.parse().ok()?))
}

/// The location that the owner has chosen, and this one's [`order`] if an upgrade has chosen it.
fn split(location: &str) -> (&str, Option<(u32, u32)>) {
    let location = location.trim_end_matches('/');
    match location.rsplit_once('/') {
        Some((base, name)) if order(name).is_some() => (base, order(name)),
        _ => (location, None),
    }
}

/// The default place for the new group's backups. It is within the old one, since only that is known to be shared by all
/// members, unless an earlier upgrade has chosen the old one in this way.
pub(crate) fn after_upgrade(old: &str, major: u32, exists: impl Fn(&str) -> bool) -> String {
    let first = format!("{}/postgresql_{major}", split(old).0);
    let mut candidates =
        std::iter::once(first.clone()).chain((2..).map(|number| format!("{first}_{number}")));
    candidates.find(|path| !exists(path)).unwrap_or_default()
}

/// The location of the last upgrade, if that came after this one. `list` gives the names in a directory.
fn latest(location: &str, list: impl Fn(&str) -> Vec<String>) -> Option<String> {
    let (base, own) = split(location);
    let name = list(base).into_iter().max_by_key(|name| order(name))?;
    (order(&name) > own).then(|| format!("{base}/{name}"))
}

/// The old version's backups are complete in themselves, so nothing else tells their reader that the group has gone on.
pub(crate) fn warn_of_later_one(location: &str) {
    let list = |directory: &str| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    };
    if let Some(latest) = latest(location, list) {
        output::warn(&output::printable(&format!(
            "these backups end at an upgrade in place, unless the group has gone back; to get the new version's rows, run \
             this command with --from {}",
            shell_word(&latest)
        )));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_upgrade_gets_a_new_directory_on_the_same_storage() {
        let taken = |path: &str| path == "/b/shop/postgresql_18";
        assert_eq!(after_upgrade("/b/shop/", 17, taken), "/b/shop/postgresql_17");
        assert_eq!(after_upgrade("/b/shop", 18, taken), "/b/shop/postgresql_18_2");
        assert_eq!(
            after_upgrade("/b/shop/postgresql_18_2", 19, taken),
            "/b/shop/postgresql_19"
        );
    }

    #[test]
    fn each_earlier_location_leads_to_the_latest() {
        let list = |directory: &str| match directory {
            "/b/shop" => "wal postgresql_17 postgresql_18_10 postgresql_18_2 postgresql_old",
            _ => "base wal",
        };
        let latest = |location| latest(location, |it| list(it).split(' ').map(str::to_owned).collect());
        for location in ["/b/shop/", "/b/shop/postgresql_17", "/b/shop/postgresql_18_2"] {
            assert_eq!(latest(location).as_deref(), Some("/b/shop/postgresql_18_10"));
        }
        assert_eq!(latest("/b/shop/postgresql_18_10"), None);
        assert_eq!(latest("/b/wiki"), None);
    }
}
