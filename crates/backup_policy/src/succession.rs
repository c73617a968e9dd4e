//! The succession of a group's locations. Each upgrade in place begins a new one, by default `postgresql_17`,
//! `postgresql_17_2` and so on within the first. Going back continues the one before.

/// The restore point with which an upgrade ends the old version's WAL.
pub const UPGRADE_MARK: &str = "pg_ha upgrade";
/// The one with which going back continues it.
pub const RETURN_MARK: &str = "pg_ha upgrade undone";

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
#[must_use]
pub fn after_upgrade(old: &str, major: u32, exists: impl Fn(&str) -> bool) -> String {
    let first = format!("{}/postgresql_{major}", split(old).0);
    let mut candidates =
        std::iter::once(first.clone()).chain((2..).map(|number| format!("{first}_{number}")));
    candidates.find(|path| !exists(path)).unwrap_or_default()
}

/// The major version of a location that an upgrade has chosen.
#[must_use]
pub fn major_version(location: &str) -> Option<u32> {
    split(location).1.map(|(major, _)| major)
}

/// The locations of the upgrades that came after this one, oldest first. `list` gives the names in a directory.
#[must_use]
pub fn later(location: &str, list: impl Fn(&str) -> Vec<String>) -> Vec<String> {
    let (base, own) = split(location);
    let mut names = list(base);
    names.retain(|name| order(name) > own);
    names.sort_by_key(|name| order(name));
    names.iter().map(|name| format!("{base}/{name}")).collect()
}

/// The time that a location can restore.
#[derive(Debug, Clone, Copy, Default)]
pub struct Span {
    /// The end of its oldest backup.
    pub first: Option<i64>,
    /// Its last archived commit or backup.
    pub last: Option<i64>,
}

/// The index of the location that was in use at `time`, or else last. `spans` begin with the oldest. One to which the
/// group has gone back spans the time of the version that was given up, so a later one goes first.
#[must_use]
pub fn choose(spans: &[Span], time: Option<i64>) -> usize {
    let has_begun = |span: &Span| time.is_none_or(|time| span.first.is_some_and(|first| first <= time));
    let covering = spans
        .iter()
        .rposition(|span| has_begun(span) && time.is_some() && time <= span.last);
    let begun = spans.iter().enumerate().filter(|(_, span)| has_begun(span));
    let last_used = begun.max_by_key(|(_, span)| span.last).map(|(index, _)| index);
    covering.or(last_used).unwrap_or(0)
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
    fn each_location_leads_to_the_later_ones() {
        let list = |directory: &str| match directory {
            "/b/shop" => "wal postgresql_17 postgresql_18_10 postgresql_18_2 postgresql_old",
            _ => "base wal",
        };
        let later = |location| later(location, |it| list(it).split(' ').map(str::to_owned).collect());
        let all = ["17", "18_2", "18_10"].map(|name| format!("/b/shop/postgresql_{name}"));
        assert_eq!(later("/b/shop/"), all);
        assert_eq!(later("/b/shop/postgresql_17"), all[1..]);
        assert!(later("/b/shop/postgresql_18_10").is_empty() && later("/b/wiki").is_empty());
    }

    #[test]
    fn a_time_selects_the_location_that_was_in_use() {
        let span = |first, last| Span {
            first: Some(first),
            last: Some(last),
        };
        let times = [Some(5), Some(15), Some(25), Some(35), Some(45), None];
        let upgraded = [span(10, 20), span(30, 40)];
        assert_eq!(times.map(|time| choose(&upgraded, time)), [0, 0, 0, 1, 1, 1]);
        let gone_back = [span(10, 50), span(30, 40)];
        assert_eq!(times.map(|time| choose(&gone_back, time)), [0, 0, 0, 1, 0, 0]);
        assert_eq!(choose(&[Span::default(), span(30, 40)], None), 1);
    }
}
