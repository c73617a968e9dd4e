//! The text of `postgresql.auto.conf`, which a server without sessions must be able to change: lines `name = 'value'`.

use crate::Conninfo;

/// `text` with these settings changed, or removed if the value is `None`. Other lines and comments stay. If a name
/// occurs several times, the server uses the last; all of them are replaced by one.
#[must_use]
pub fn change(text: &str, settings: &[(&str, Option<&str>)]) -> String {
    let mut changed = String::with_capacity(text.len() + 64 * settings.len());
    for line in text.lines() {
        let replaced = name_of(line)
            .is_some_and(|name| settings.iter().any(|(other, _)| other.eq_ignore_ascii_case(name)));
        if !replaced {
            changed.push_str(line);
            changed.push('\n');
        }
    }
    for (name, value) in settings {
        if let Some(value) = value {
            changed.push_str(&format!("{name} = '{}'\n", quoted(value)));
        }
    }
    changed
}

/// The value that `text` gives a setting, as the server reads it: the last one counts.
#[must_use]
pub fn value(text: &str, name: &str) -> Option<String> {
    text.lines()
        .rev()
        .find(|line| name_of(line).is_some_and(|found| found.eq_ignore_ascii_case(name)))
        .map(value_of)
}

/// The first word of a line in lower case, and the value that follows. Both are empty for a comment.
#[must_use]
pub fn assignment(line: &str) -> (String, String) {
    let name = line.trim_start().split([' ', '\t', '=', '\'', '#']).next();
    let name = name.unwrap_or_default().to_ascii_lowercase();
    let value = value(line, &name).unwrap_or_default();
    (name, value)
}

/// The changes that remove what pg_ha 0.1.0 wrote into `text`. Empty if it has left no trace.
///
/// A server that is no member keeps streaming from the same primary, but not under the member's name and slot.
/// `saved_restore_command` is the administrator's value from before that release emptied the setting.
#[must_use]
pub fn legacy_cleanup(
    text: &str,
    is_member: bool,
    saved_restore_command: Option<&str>,
) -> Vec<(&'static str, Option<String>)> {
    const CONNINFO: &str = "primary_conninfo";
    const SLOT: &str = "primary_slot_name";
    const NAMES: &str = "synchronous_standby_names";
    const RESTORE: &str = "restore_command";
    let is_empty = |name: &str| value(text, name).is_some_and(|value| value.is_empty());
    let mut changes = Vec::new();
    if let Some(mut conninfo) = value(text, CONNINFO).and_then(|value| Conninfo::parse(&value).ok())
        && conninfo
            .remove("application_name")
            .is_some_and(|name| is_member_name(&name))
    {
        changes.push((CONNINFO, (!is_member).then(|| conninfo.to_conninfo())));
    }
    if value(text, SLOT).is_some_and(|slot| slot.strip_prefix("ha_standby_").is_some_and(is_number)) {
        changes.push((SLOT, None));
    }
    if value(text, NAMES).is_some_and(|names| names.split([' ', ',', '(', ')']).any(is_member_name)) {
        changes.push((NAMES, None));
    }
    // One empty value alone may be the administrator's.
    if changes.is_empty() && !(is_empty(CONNINFO) && is_empty(RESTORE)) {
        return changes;
    }
    let emptied = [CONNINFO, SLOT, NAMES].into_iter().filter(|name| is_empty(name));
    changes.extend(emptied.map(|name| (name, None)));
    if is_empty(RESTORE) {
        changes.push((RESTORE, saved_restore_command.map(str::to_owned)));
    }
    changes
}

/// Whether this is the `application_name` of a member's stream: `pg_ha_`, the node id, `_` and 16 hexadecimal digits.
fn is_member_name(name: &str) -> bool {
    name.strip_prefix("pg_ha_")
        .and_then(|rest| rest.split_once('_'))
        .is_some_and(|(node, digest)| {
            is_number(node) && digest.len() == 16 && digest.bytes().all(|byte| byte.is_ascii_hexdigit())
        })
}

fn is_number(text: &str) -> bool {
    text.parse::<u32>().is_ok()
}

/// The name that a line sets.
fn name_of(line: &str) -> Option<&str> {
    let line = line.trim_start();
    let end = line
        .find(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == '.'))
        .unwrap_or(line.len());
    line.get(..end).filter(|name| !name.is_empty())
}

fn value_of(line: &str) -> String {
    let rest = name_of(line)
        .and_then(|name| line.trim_start().get(name.len()..))
        .unwrap_or_default();
    let rest = rest.trim_start().strip_prefix('=').unwrap_or(rest).trim();
    let Some(inner) = rest.strip_prefix('\'') else {
        return rest
            .split(|c: char| c.is_whitespace() || c == '#')
            .next()
            .unwrap_or_default()
            .to_owned();
    };
    let mut value = String::new();
    let mut characters = inner.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\'' if characters.peek() == Some(&'\'') => {
                characters.next();
                value.push('\'');
            }
            '\'' => break,
            '\\' => value.extend(characters.next()),
            other => value.push(other),
        }
    }
    value
}

/// The server reads backslash escapes between quotes; a line break cannot be in a value at all.
fn quoted(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('\'', "''")
        .replace(['\n', '\r'], " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# Do not edit this file manually!\n# It will be overwritten.\nwork_mem = '4MB'\n\
                        primary_conninfo = 'host=a password=''x'''\n";

    #[test]
    fn settings_are_replaced_and_others_stay() {
        let text = change(FILE, &[("primary_conninfo", Some("host=b")), ("port", Some("1"))]);
        assert_eq!(value(&text, "primary_conninfo").as_deref(), Some("host=b"));
        assert_eq!(value(&text, "work_mem").as_deref(), Some("4MB"));
        assert_eq!(value(&text, "port").as_deref(), Some("1"));
        assert_eq!(text.matches("primary_conninfo").count(), 1);
        assert!(text.starts_with("# Do not edit"));
    }

    #[test]
    fn none_takes_a_setting_out() {
        let text = change(FILE, &[("PRIMARY_CONNINFO", None)]);
        assert_eq!(value(&text, "primary_conninfo"), None);
        assert_eq!(value(&text, "work_mem").as_deref(), Some("4MB"));
    }

    #[test]
    fn quotes_and_backslashes_come_back() {
        for odd in ["it's", r"a\b", "''", r"\'", "x # y", ""] {
            let text = change(FILE, &[("primary_conninfo", Some(odd))]);
            assert_eq!(value(&text, "primary_conninfo").as_deref(), Some(odd));
        }
    }

    #[test]
    fn a_name_that_begins_alike_is_another() {
        let text = change("work_mem_max = '1'\nwork_mem = 2 # two\n", &[("work_mem", None)]);
        assert_eq!(text, "work_mem_max = '1'\n");
        assert_eq!(value("work_mem = 2 # two\n", "work_mem").as_deref(), Some("2"));
    }

    fn cleaned(text: &str, is_member: bool, saved: Option<&str>) -> String {
        let changes = legacy_cleanup(text, is_member, saved);
        let changes: Vec<_> = changes
            .iter()
            .map(|(name, value)| (*name, value.as_deref()))
            .collect();
        let text = change(text, &changes);
        assert_eq!(legacy_cleanup(&text, is_member, saved), []);
        text
    }

    #[test]
    fn a_copy_of_a_legacy_standby_loses_name_and_slot() {
        let text = "primary_conninfo = 'host=a application_name=pg_ha_2_0123456789abcdef'\n\
                    primary_slot_name = 'ha_standby_2'\nsynchronous_standby_names = ''\nwork_mem = '4MB'\n";
        assert_eq!(cleaned(text, true, None), "work_mem = '4MB'\n");
        let copy = cleaned(text, false, None);
        let conninfo = Conninfo::parse(&value(&copy, "primary_conninfo").unwrap()).unwrap();
        assert_eq!(conninfo.iter().collect::<Vec<_>>(), [("host", "a")]);
        assert_eq!(value(&copy, "primary_slot_name"), None);
    }

    #[test]
    fn a_legacy_primary_gets_its_restore_command_back() {
        let text = "primary_conninfo = ''\nrestore_command = ''\n\
                    synchronous_standby_names = 'ANY 1 (pg_ha_1_0123456789abcdef, pg_ha_3_fedcba9876543210)'\n";
        assert_eq!(cleaned(text, false, None), "");
        assert_eq!(
            cleaned(text, true, Some("cp a b")),
            "restore_command = 'cp a b'\n"
        );
        let restored = format!("{text}restore_command = 'own'\n");
        let restored = cleaned(&restored, false, Some("cp a b"));
        assert_eq!(value(&restored, "restore_command").as_deref(), Some("own"));
    }

    #[test]
    fn the_administrators_values_stay() {
        let text = "primary_conninfo = 'host=a application_name=pg_ha_reports'\nprimary_slot_name = 'ha_standby_x'\n\
                    synchronous_standby_names = 'sub_n2_n1'\nrestore_command = ''\n";
        assert_eq!(legacy_cleanup(text, false, None), []);
    }

    #[test]
    fn the_last_line_counts() {
        assert_eq!(value("a = '1'\na = '2'\n", "a").as_deref(), Some("2"));
    }
}
