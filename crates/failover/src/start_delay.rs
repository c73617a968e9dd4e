//! The group setting `isolated_start_delay`. Raft logs have it as an entry.

use pg_ha_model::Millis;
use pg_ha_model::group::{GroupState, SettingError, SettingInfo};
use pg_ha_model::units::{self, UP_TO_HOURS};

/// Its row in `ha.config`.
pub const SETTING: SettingInfo = SettingInfo {
    name: "isolated_start_delay",
    default: FOR_EVER,
    description: "How long a restarted site that reaches no other region refuses writes, 0 to 24h, or -1 for ever (failover_scope = region).",
};
/// Its entry, which is absent until it is set.
pub const KEY: &str = "settings.isolated_start_delay";

const FOR_EVER: &str = "-1";
const LONGEST: u64 = 24 * 3_600_000;

/// Its value, as it is shown.
pub fn shown(state: &GroupState) -> &str {
    state.entries.get(KEY).unwrap_or(SETTING.default)
}

/// None: there is no end.
pub(crate) fn of(state: &GroupState) -> Option<Millis> {
    units::read(shown(state), UP_TO_HOURS).map(Millis)
}

/// The entry's value for what a user has given.
pub fn parse(given: &str) -> Result<String, SettingError> {
    let (name, value) = (SETTING.name, given.to_owned());
    let shown = match units::read(given, UP_TO_HOURS) {
        _ if given.trim() == FOR_EVER => FOR_EVER.to_owned(),
        Some(0) => "0".to_owned(),
        Some(time @ ..=LONGEST) => units::show(time, UP_TO_HOURS),
        Some(_) => {
            return Err(SettingError::OutOfRange {
                name,
                value,
                wanted: "0 to 24h, or -1",
            });
        }
        None => {
            return Err(SettingError::Unreadable {
                name,
                value,
                wanted: "a time such as 10s, or -1",
            });
        }
    };
    Ok(shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_stored_as_they_are_shown() {
        for (given, stored) in [
            ("-1", "-1"),
            (" 90 s", "90s"),
            ("120s", "2min"),
            ("1500", "1500ms"),
            ("10000", "10s"),
            ("0s", "0"),
            ("24h", "24h"),
        ] {
            assert_eq!(parse(given), Ok(stored.to_owned()));
            assert_eq!(units::read(stored, UP_TO_HOURS), units::read(given, UP_TO_HOURS));
        }
        for given in [
            "",
            "-2",
            "-1s",
            "25h",
            "1.5s",
            "s",
            "1 day",
            "99999999999999999999h",
            "é",
        ] {
            assert!(parse(given).is_err(), "{given}");
        }
    }
}
