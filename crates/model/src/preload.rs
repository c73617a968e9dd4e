//! The place of pg_ha in `shared_preload_libraries`.
//!
//! The server calls commit callbacks in the reverse order of loading. So a library that precedes pg_ha can still write when
//! pg_ha has tagged a commit, and the outcome of a lost commit is then unknown.

use std::path::Path;

/// The setting that keeps a member from starting without pg_ha. The server checks its items once the libraries are loaded,
/// and only pg_ha accepts [`START_FENCE`].
pub const START_FENCE_SETTING: &str = "wal_consistency_checking";
/// The server's refusal shows this item, so it names the cause.
pub const START_FENCE: &str = "pg_ha_is_missing_from_shared_preload_libraries";

/// A value of [`START_FENCE_SETTING`] with the owner's items of `list`, and with the fence or without it.
pub fn with_start_fence(list: &str, is_fenced: bool) -> String {
    let others = entries(list).filter(|item| *item != START_FENCE);
    Vec::from_iter(others.chain(is_fenced.then_some(START_FENCE))).join(",")
}

/// PostgreSQL's own libraries that are commonly preloaded. None has a commit callback.
const WITHOUT_CALLBACK: [&str; 5] = [
    "auth_delay",
    "auto_explain",
    "passwordcheck",
    "pg_prewarm",
    "pg_stat_statements",
];

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}

/// An entry without quotes, directory and suffix.
fn name(entry: &str) -> &str {
    let stem = Path::new(entry.trim_matches('"')).file_stem();
    stem.and_then(|stem| stem.to_str()).unwrap_or_default()
}

/// The libraries of a list in their order, each without directory and suffix.
pub fn names(list: &str) -> impl Iterator<Item = &str> {
    entries(list).map(name)
}

/// The libraries whose commit callbacks, if they have any, run after that of pg_ha.
pub fn with_later_callbacks(list: &str) -> impl Iterator<Item = &str> {
    let earlier = names(list).take_while(|name| *name != "pg_ha");
    earlier.filter(|name| !WITHOUT_CALLBACK.contains(name))
}

/// The list with pg_ha ahead of every library that may have a commit callback. Only Citus insists on being the first.
#[must_use]
pub fn with_pg_ha(list: &str) -> String {
    let mut all = Vec::from_iter(entries(list));
    let must_follow = |entry: &&str| name(entry) != "citus" && !WITHOUT_CALLBACK.contains(&name(entry));
    let place = all.iter().position(must_follow).unwrap_or(all.len());
    let own = match all.iter().position(|entry| name(entry) == "pg_ha") {
        Some(present) if present == place => return list.trim().to_owned(),
        Some(present) => all.remove(present),
        None => "pg_ha",
    };
    all.insert(place, own);
    all.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pg_ha_precedes_every_library_that_may_have_a_callback() {
        for (list, wanted) in [
            ("", "pg_ha"),
            ("pg_cron", "pg_ha, pg_cron"),
            ("pg_stat_statements", "pg_stat_statements, pg_ha"),
            (
                "auto_explain,pgaudit, pg_stat_statements",
                "auto_explain, pg_ha, pgaudit, pg_stat_statements",
            ),
            ("pg_cron, \"$libdir/pg_ha.so\"", "\"$libdir/pg_ha.so\", pg_cron"),
            ("pg_ha,pg_cron", "pg_ha,pg_cron"),
            ("pg_hat", "pg_ha, pg_hat"),
        ] {
            assert_eq!(with_pg_ha(list), wanted);
            assert_eq!(with_pg_ha(wanted), wanted);
            assert_eq!(with_later_callbacks(wanted).next(), None);
        }
    }

    #[test]
    fn citus_stays_the_first() {
        let list = with_pg_ha("$libdir/citus, pg_cron");
        assert_eq!(list, "$libdir/citus, pg_ha, pg_cron");
        assert_eq!(Vec::from_iter(with_later_callbacks(&list)), ["citus"]);
    }
}
