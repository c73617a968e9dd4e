//! Restore points of a sharded cluster: their labels, and the files that tie a server to them.
//!
//! A point is a record of `pg_create_restore_point()` in the WAL of every group. Its name, the *label*, has the time of
//! the coordinator's clock, so groups whose clocks differ still agree on it. [`choice`] finds a point in the WAL.

pub mod choice;

use pg_ha_model::calendar;

use crate::time::{self, Written};

/// In the data directory of a sharded group's member, and so in its backups. It keeps a copy isolated.
pub const SHARDED_FILE: &str = "pg_ha_sharded";
/// In the data directory of a restored copy: one line with the label at which its recovery stopped.
pub const RESTORED_POINT_FILE: &str = "pg_ha_restore_point";
/// In the state directory: the time of the newest point that all groups have archived. See [`keep_from_text`].
pub const KEEP_FROM_FILE: &str = "shard_keep_from";

const PREFIX: &str = "pg_ha_";

/// For example `2026-03-01T14:05:09.250Z`.
fn rfc_3339(unix_millis: i64) -> String {
    let text = calendar::format(unix_millis.saturating_mul(1000), 'T');
    format!("{}Z", text.strip_suffix("000").unwrap_or(&text))
}

/// The label of a point, for example `pg_ha_20260301T140509.250Z`. Labels sort as their times do.
#[must_use]
pub fn label(unix_millis: i64) -> String {
    format!("{PREFIX}{}", rfc_3339(unix_millis).replace(['-', ':'], ""))
}

/// The time of a label in milliseconds since 1970. None for any other name.
#[must_use]
pub fn parse_label(name: &str) -> Option<i64> {
    let text = name.strip_prefix(PREFIX)?;
    let millis = parse_keep_from(&format!(
        "{}-{}-{}:{}:{}",
        text.get(..4)?,
        text.get(4..6)?,
        text.get(6..11)?,
        text.get(11..13)?,
        text.get(13..)?
    ))?;
    (label(millis) == name).then_some(millis)
}

/// The content of [`KEEP_FROM_FILE`]: one line in the form of RFC 3339.
#[must_use]
pub fn keep_from_text(unix_millis: i64) -> String {
    rfc_3339(unix_millis) + "\n"
}

/// The time in [`KEEP_FROM_FILE`], in milliseconds since 1970.
#[must_use]
pub fn parse_keep_from(text: &str) -> Option<i64> {
    match time::parse(text)? {
        Written::Absolute(time) => Some(time.div_euclid(1000)),
        Written::Local(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    const YEAR_9999: i64 = 253_370_764_800_000;

    #[test]
    fn the_formats_stay() {
        let millis = 1_709_208_009_050;
        assert_eq!(label(millis), "pg_ha_20240229T120009.050Z");
        assert_eq!(keep_from_text(millis), "2024-02-29T12:00:09.050Z\n");
        assert_eq!(parse_keep_from("2024-02-29T13:00:09.0509+01:00"), Some(millis));
        assert_eq!(parse_keep_from("2024-02-29T12:00:09"), None);
    }

    #[test]
    fn a_similar_name_is_no_label() {
        for name in [
            "",
            "before_release",
            "pg_ha_20230229T120009.050Z",
            "pg_ha_20240229T120009.05Z",
            "pg_ha_20240229T120009.050",
            "pg_ha_20240229 120009.050Z",
            "pg_ha_20240229T120009.050Z\n",
            "pg_ha_20240229T120009.050+00",
        ] {
            assert_eq!(parse_label(name), None, "{name}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn labels_keep_their_times_and_order(first in 0..YEAR_9999, second in 0..YEAR_9999) {
            prop_assert_eq!(parse_label(&label(first)), Some(first));
            prop_assert_eq!(parse_keep_from(&keep_from_text(first)), Some(first));
            prop_assert_eq!(label(first).cmp(&label(second)), first.cmp(&second));
        }

        #[test]
        fn any_input_is_safe(name in "pg_ha_[-0-9TZ.é]{0,24}", millis: i64) {
            let _ = (parse_label(&name), label(millis));
        }
    }
}
