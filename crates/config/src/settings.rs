//! The section `[group]`: its settings depend on each other, so the order of their changes matters.

use std::collections::BTreeMap;

use pg_ha_failover::start_delay;
use pg_ha_failover::strictness::{self, Strictness};
use pg_ha_model::group::{GroupSettings, SETTINGS, SettingError};

/// Each setting with its default.
pub fn defaults() -> BTreeMap<&'static str, &'static str> {
    let all = SETTINGS
        .into_iter()
        .chain([strictness::SETTING, start_delay::SETTING]);
    all.map(|info| (info.name, info.default)).collect()
}

/// Changes one setting, and returns its value as `ha.config` shows it.
fn set(settings: &mut GroupSettings, name: &str, value: &str) -> Result<String, SettingError> {
    if name == strictness::SETTING.name {
        return Ok(Strictness::parse(value)?.as_str().to_owned());
    }
    if name == start_delay::SETTING.name {
        return start_delay::parse(value);
    }
    *settings = settings.with(name, value)?;
    Ok(settings.get(name).unwrap_or_default())
}

/// Makes changes in an order in which each is valid. Returns them in that order, as `ha.config` shows them; or the name of one
/// that fits no order.
pub(crate) fn set_all<'a>(
    settings: &mut GroupSettings,
    mut changes: Vec<(&'a str, &str)>,
) -> Result<Vec<(&'a str, String)>, (&'a str, SettingError)> {
    let mut made = Vec::new();
    while !changes.is_empty() {
        let is_valid = |(name, value): &(&str, &str)| set(&mut settings.clone(), name, value.trim()).is_ok();
        let next = changes.iter().position(is_valid).unwrap_or(0);
        let (name, value) = changes.remove(next);
        made.push((
            name,
            set(settings, name, value.trim()).map_err(|error| (name, error))?,
        ));
    }
    Ok(made)
}
