//! The files that `pg_hba.conf` includes.

use std::path::Path;

use pg_ha_model::include::{self, Include};

use super::file::lines;
use crate::terminal::error::{Error, Result};

/// The text of `file`, with the files that it includes in their places. `read` gives None for a missing file, and `list` the
/// names in a directory.
pub(crate) fn with_included(
    text: &str,
    file: &Path,
    read: &dyn Fn(&str) -> Result<Option<String>>,
    list: &dyn Fn(&str) -> Result<Vec<String>>,
    depth: usize,
) -> Result<String> {
    if depth > include::MAX_DEPTH {
        return Err(Error::new(format!(
            "\"{}\" is included too deeply",
            file.display()
        )));
    }
    let mut result = String::new();
    for line in lines(text) {
        let written: String = line.written.iter().flat_map(|line| [*line, "\n"]).collect();
        let include = match &line.fields()[..] {
            [word, name] => Include::new(word, name.trim_matches('"')),
            _ => None,
        };
        let Some(include) = include else {
            result += &written;
            continue;
        };
        for path in include.files(file, |directory| list(&directory.to_string_lossy()))? {
            result += &match read(&path.to_string_lossy())? {
                Some(text) => {
                    let included = with_included(&text, &path, read, list, depth + 1)?;
                    format!("# A copy of {}:\n{included}", path.display())
                }
                None => written.clone(),
            };
        }
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn included_files_take_their_places() {
        let read = |file: &str| {
            Ok(match file {
                "/etc/deny" => Some("one\ninclude_dir \"more\"".to_owned()),
                "/etc/more/a.conf" | "/etc/more/b.conf" => Some(file.to_owned()),
                "/etc/loop" => Some("include loop".to_owned()),
                _ => None,
            })
        };
        let list = |_: &str| {
            Ok(["b.conf", "a.conf", ".a.conf", "c.bak"]
                .map(str::to_owned)
                .to_vec())
        };
        let expand = |text| with_included(text, Path::new("/etc/hba"), &read, &list, 0);
        let text = expand("include_if_exists deny\ninclude_if_exists none\nlast\n").unwrap();
        assert_eq!(
            Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))),
            [
                "one",
                "/etc/more/a.conf",
                "/etc/more/b.conf",
                "include_if_exists none",
                "last"
            ]
        );
        assert!(expand("include loop").is_err());
    }
}
