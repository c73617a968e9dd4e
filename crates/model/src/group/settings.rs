//! The group's settings, kept by its quorum: `ha.config` and `ha.config_set`.

use std::fmt;

use thiserror::Error;

use super::{FailoverScope, SyncRegion};
use crate::Millis;
use crate::units::{self, SIZES, UP_TO_MINUTES};

/// Whether commits wait for standbys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncPolicy {
    /// For any `sync_count` of them.
    Quorum,
    /// For the first `sync_count` of them.
    Sync,
    /// For none.
    Async,
}

impl SyncPolicy {
    /// As in SQL.
    pub const fn as_str(self) -> &'static str {
        match self {
            SyncPolicy::Quorum => "quorum",
            SyncPolicy::Sync => "sync",
            SyncPolicy::Async => "async",
        }
    }
}

/// The settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupSettings {
    /// `sync_policy`
    pub sync_policy: SyncPolicy,
    /// `sync_count`
    pub sync_count: u32,
    /// `sync_strict`
    pub sync_strict: bool,
    /// `maximum_lag_on_failover`, in bytes
    pub maximum_lag: u64,
    /// `lease_duration`
    pub lease_duration: Millis,
    /// `heartbeat_interval`
    pub heartbeat_interval: Millis,
    /// `failover_scope`
    pub failover_scope: FailoverScope,
    /// `sync_region`
    pub sync_region: SyncRegion,
}

impl Default for GroupSettings {
    fn default() -> GroupSettings {
        GroupSettings {
            sync_policy: SyncPolicy::Quorum,
            sync_count: 1,
            sync_strict: false,
            maximum_lag: 1 << 20,
            lease_duration: Millis(2000),
            heartbeat_interval: Millis(200),
            failover_scope: FailoverScope::Group,
            sync_region: SyncRegion::Any,
        }
    }
}

/// A setting's entry in `ha.config`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SettingInfo {
    /// Its name in SQL.
    pub name: &'static str,
    /// Its default, as it is shown.
    pub default: &'static str,
    /// Its effect and its allowed values.
    pub description: &'static str,
}

/// All settings, in the order in which they are shown.
pub const SETTINGS: [SettingInfo; 8] = [
    SettingInfo {
        name: "sync_policy",
        default: "quorum",
        description: "Which standbys a commit waits for: quorum (any sync_count of them), sync (the first sync_count of them), async (none).",
    },
    SettingInfo {
        name: "sync_count",
        default: "1",
        description: "How many standbys a commit waits for under sync and quorum, 1 to 16.",
    },
    SettingInfo {
        name: "sync_strict",
        default: "off",
        description: "Whether writes wait when fewer than sync_count standbys are available, instead of continuing with fewer copies.",
    },
    SettingInfo {
        name: "maximum_lag_on_failover",
        default: "1MB",
        description: "Under async, how much WAL a standby may be known to lack and still be promoted automatically, 0 to 1TB.",
    },
    SettingInfo {
        name: "lease_duration",
        default: "2s",
        description: "How long a primary that reaches no majority continues to accept commits, 500ms to 60s, at least three times heartbeat_interval.",
    },
    SettingInfo {
        name: "heartbeat_interval",
        default: "200ms",
        description: "How often members send heartbeats, 20ms to 10s.",
    },
    SettingInfo {
        name: "failover_scope",
        default: "group",
        description: "Which members vote, confirm commits and are promoted automatically: group (all), region (those of the primary's region).",
    },
    SettingInfo {
        name: "sync_region",
        default: "any",
        description: "Where the standbys are that a commit waits for: any (in any region), other (outside the primary's region).",
    },
];

/// Why a setting could not be set.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SettingError {
    /// There is no such setting.
    #[error("unrecognized group setting \"{0}\"")]
    UnknownName(String),
    /// The value cannot be read.
    #[error("invalid value \"{value}\" for group setting \"{name}\": expected {wanted}")]
    Unreadable {
        /// The setting.
        name: &'static str,
        /// The given value.
        value: String,
        /// The accepted values.
        wanted: &'static str,
    },
    /// The value is outside its limits.
    #[error("{value} is outside the valid range for group setting \"{name}\" ({wanted})")]
    OutOfRange {
        /// The setting.
        name: &'static str,
        /// The given value.
        value: String,
        /// The limits.
        wanted: &'static str,
    },
    /// Both settings about regions are on.
    #[error("cannot combine failover_scope = region with sync_region = other")]
    BothRegionSettings,
}

impl GroupSettings {
    /// The setting about regions that is on, with its value. Every member then needs a region.
    pub fn region_setting(&self) -> Option<&'static str> {
        match (self.failover_scope, self.sync_region) {
            (FailoverScope::Region, _) => Some("failover_scope = region"),
            (_, SyncRegion::Other) => Some("sync_region = other"),
            _ => None,
        }
    }

    /// The value of a setting, as it is shown.
    pub fn get(&self, name: &str) -> Option<String> {
        Some(match name {
            "sync_policy" => self.sync_policy.as_str().to_owned(),
            "sync_count" => self.sync_count.to_string(),
            "sync_strict" => if self.sync_strict { "on" } else { "off" }.to_owned(),
            "maximum_lag_on_failover" => units::show(self.maximum_lag, SIZES),
            "lease_duration" => units::show(self.lease_duration.0, UP_TO_MINUTES),
            "heartbeat_interval" => units::show(self.heartbeat_interval.0, UP_TO_MINUTES),
            "failover_scope" => self.failover_scope.as_str().to_owned(),
            "sync_region" => self.sync_region.as_str().to_owned(),
            _ => return None,
        })
    }

    /// These settings with one changed; an error says what is wrong, and nothing has changed.
    pub fn with(&self, name: &str, value: &str) -> Result<GroupSettings, SettingError> {
        let mut changed = self.clone();
        let unreadable = |name, wanted| SettingError::Unreadable {
            name,
            value: value.to_owned(),
            wanted,
        };
        match name {
            "sync_policy" => {
                changed.sync_policy = match value {
                    "quorum" => SyncPolicy::Quorum,
                    "sync" => SyncPolicy::Sync,
                    "async" => SyncPolicy::Async,
                    _ => return Err(unreadable("sync_policy", "quorum, sync or async")),
                }
            }
            "sync_count" => {
                changed.sync_count = value
                    .parse()
                    .map_err(|_| unreadable("sync_count", "a whole number"))?;
            }
            "sync_strict" => {
                changed.sync_strict = match value {
                    "on" | "true" | "yes" | "1" => true,
                    "off" | "false" | "no" | "0" => false,
                    _ => return Err(unreadable("sync_strict", "on or off")),
                }
            }
            "maximum_lag_on_failover" => {
                changed.maximum_lag = units::read(value, SIZES).ok_or_else(|| {
                    unreadable(
                        "maximum_lag_on_failover",
                        "a size such as 1MB, or a number of bytes",
                    )
                })?;
            }
            "lease_duration" => {
                changed.lease_duration = Millis(units::read(value, UP_TO_MINUTES).ok_or_else(|| {
                    unreadable("lease_duration", "a time such as 2s, or a number of milliseconds")
                })?);
            }
            "heartbeat_interval" => {
                changed.heartbeat_interval = Millis(units::read(value, UP_TO_MINUTES).ok_or_else(|| {
                    unreadable(
                        "heartbeat_interval",
                        "a time such as 200ms, or a number of milliseconds",
                    )
                })?);
            }
            "failover_scope" => {
                changed.failover_scope = match value {
                    "group" => FailoverScope::Group,
                    "region" => FailoverScope::Region,
                    _ => return Err(unreadable("failover_scope", "group or region")),
                }
            }
            "sync_region" => {
                changed.sync_region = match value {
                    "any" => SyncRegion::Any,
                    "other" => SyncRegion::Other,
                    _ => return Err(unreadable("sync_region", "any or other")),
                }
            }
            _ => return Err(SettingError::UnknownName(name.to_owned())),
        }
        changed.check()?;
        Ok(changed)
    }

    /// Whether all are within their limits.
    pub fn check(&self) -> Result<(), SettingError> {
        let fault = |name: &'static str, wanted| {
            Err(SettingError::OutOfRange {
                name,
                value: self.get(name).unwrap_or_default(),
                wanted,
            })
        };
        if !(1..=16).contains(&self.sync_count) {
            return fault("sync_count", "1 to 16");
        }
        if self.maximum_lag > 1 << 40 {
            return fault("maximum_lag_on_failover", "0 to 1TB");
        }
        if !(20..=10_000).contains(&self.heartbeat_interval.0) {
            return fault("heartbeat_interval", "20ms to 10s");
        }
        if !(500..=60_000).contains(&self.lease_duration.0) {
            return fault("lease_duration", "500ms to 60s");
        }
        if self.lease_duration.0 < 3 * self.heartbeat_interval.0 {
            return fault("lease_duration", "at least three times heartbeat_interval");
        }
        if self.failover_scope == FailoverScope::Region && self.sync_region == SyncRegion::Other {
            return Err(SettingError::BothRegionSettings);
        }
        Ok(())
    }
}

impl fmt::Display for SyncPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_match_their_descriptions() {
        let settings = GroupSettings::default();
        for info in SETTINGS {
            assert_eq!(settings.get(info.name).as_deref(), Some(info.default));
            assert_eq!(settings.with(info.name, info.default), Ok(settings.clone()));
        }
        assert_eq!(settings.check(), Ok(()));
        assert_eq!(settings.get("x"), None);
    }

    #[test]
    fn values_have_units_and_limits() {
        let settings = GroupSettings::default();
        let changed = settings.with("lease_duration", "1 min").unwrap();
        assert_eq!(changed.lease_duration, Millis(60_000));
        assert_eq!(changed.get("lease_duration").as_deref(), Some("1min"));
        let changed = settings.with("maximum_lag_on_failover", "0").unwrap();
        assert_eq!(changed.get("maximum_lag_on_failover").as_deref(), Some("0B"));
        for (name, value) in [
            ("lease_duration", "499"),
            ("lease_duration", "61s"),
            ("lease_duration", "2 h"),
            ("lease_duration", "99999999999999999999min"),
            ("heartbeat_interval", "700ms"),
            ("heartbeat_interval", "-1"),
            ("sync_count", "0"),
            ("sync_count", "many"),
            ("sync_policy", "QUORUM"),
            ("sync_strict", ""),
            ("failover_scope", "site"),
            ("sync_region", "west"),
            ("maximum_lag_on_failover", "2TB"),
            ("maximum_lag_on_failover", "MB"),
        ] {
            assert!(settings.with(name, value).is_err(), "{name} = {value:?}");
        }
        assert_eq!(
            settings.with("ttl", "1").unwrap_err().to_string(),
            "unrecognized group setting \"ttl\""
        );
    }
}
