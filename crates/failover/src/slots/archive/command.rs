//! The user's `archive_command` and `restore_command`, read to find out whether the archive has a file.

use super::Presence;

/// Replaces the placeholders of a `restore_command` as PostgreSQL does.
pub fn expand(command: &str, name: &str, path: &str) -> String {
    let mut expanded = String::new();
    let mut letters = command.chars();
    while let Some(letter) = letters.next() {
        if letter != '%' {
            expanded.push(letter);
            continue;
        }
        match letters.next() {
            Some('f') => expanded.push_str(name),
            Some('p') => expanded.push_str(path),
            // The oldest file that is still needed: the command must not clean up anything.
            Some('r') => expanded.push_str("000000000000000000000000"),
            Some('%') | None => expanded.push('%'),
            Some(other) => expanded.extend(['%', other]),
        }
    }
    expanded
}

/// The path to which an `archive_command` writes, with `%f` still in it. None unless the command names exactly one such
/// path, as plain text. The path may be on another host: the caller checks that it finds an archived file there.
pub fn destination(command: &str) -> Option<&str> {
    let mut paths = command
        .split(|letter: char| letter.is_whitespace() || ";&|<>()".contains(letter))
        .filter(|word| word.contains("%f"))
        .map(|word| word.trim_matches(['"', '\'']));
    let path = paths.next()?;
    let plain =
        path.contains('/') && !path.contains("%p") && !path.contains(['$', '`', '\\', '"', '\'', '*']);
    (plain && paths.all(|other| other == path)).then_some(path)
}

/// Compares an archived file with the local one. `same_start`: they are equal up to the end of the shorter.
pub fn compare(local_length: u64, archived_length: u64, same_start: bool) -> Presence {
    match (archived_length == local_length, same_start) {
        (true, true) => Presence::Archived,
        (true, false) | (false, true) => Presence::Damaged,
        // Compressed or encrypted, and perhaps incomplete.
        (false, false) => Presence::Unknown,
    }
}
