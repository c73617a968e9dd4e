//! Rules: the lines of `pg_hba.conf`, split into fields as the server does. The fields keep their quotes.

use std::net::IpAddr;
use std::path::Path;

use pg_ha_model::include::{self, Include};
use pg_ha_model::sql::quote_identifier;

use super::Network;
use crate::terminal::error::{Error, Result};

#[derive(Debug, Clone)]
pub(crate) struct Rule {
    /// The number of its first line, from 1.
    pub(crate) number: usize,
    /// Its last line as it is written. A rule has several if they end in a backslash.
    pub(crate) last_line: String,
    pub(super) kind: String,
    pub(super) databases: String,
    pub(super) users: String,
    /// With its mask. Empty for `local`.
    address: String,
    /// With its options.
    pub(super) method: String,
}

impl Rule {
    pub(super) fn rejects(&self) -> bool {
        self.method == "reject"
    }

    pub(super) fn names_user(&self, name: &str) -> bool {
        names(&self.users, name)
    }

    pub(super) fn names_database(&self, name: &str) -> bool {
        names(&self.databases, name)
    }

    /// None for a host name or a keyword.
    pub(super) fn network(&self) -> Option<Network> {
        let Some((address, mask)) = self.address.split_once(' ') else {
            return Network::parse(&self.address).ok();
        };
        let prefix = match mask.parse().ok()? {
            IpAddr::V4(mask) => mask.to_bits().count_ones(),
            IpAddr::V6(mask) => mask.to_bits().count_ones(),
        };
        Network::around(address.parse().ok()?, prefix)
    }

    /// The same rule for other databases and roles, without a comment.
    pub(super) fn text_for(&self, databases: &str, users: &str) -> String {
        let fields = [&self.kind, databases, users, &self.address, &self.method];
        Vec::from_iter(fields.into_iter().filter(|field| !field.is_empty())).join("  ")
    }
}

fn names(field: &str, name: &str) -> bool {
    let quoted = quote_identifier(name);
    items(field).any(|item| item == name || item == quoted)
}

/// The items of a field that is a list.
pub(super) fn items(field: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    field.split(move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    })
}

/// The fields of a line, up to its comment. A list may have spaces after its commas.
fn fields(line: &str) -> Vec<String> {
    let (mut fields, mut field, mut is_quoted) = (Vec::new(), String::new(), false);
    for c in line.chars() {
        is_quoted ^= c == '"';
        match c {
            '#' if !is_quoted => break,
            ' ' | '\t' | '\r' if !is_quoted => {
                if !field.is_empty() && !field.ends_with(',') {
                    fields.push(std::mem::take(&mut field));
                }
            }
            _ => field.push(c),
        }
    }
    fields.extend((!field.is_empty()).then_some(field));
    fields
}

/// The lines of a file with their continuations: the first one's number, all of them as they are written, and the fields.
fn logical_lines(text: &str) -> Vec<(usize, Vec<&str>, Vec<String>)> {
    let (mut found, mut lines) = (Vec::new(), (1..).zip(text.split_terminator('\n')));
    while let Some((number, first)) = lines.next() {
        let (mut written, mut joined) = (vec![first], first.trim_end_matches('\r').to_owned());
        while joined.ends_with('\\')
            && let Some((_, next)) = lines.next()
        {
            joined.pop();
            joined.push_str(next.trim_end_matches('\r'));
            written.push(next);
        }
        found.push((number, written, fields(&joined)));
    }
    found
}

/// The rules of one file.
pub(crate) fn all(text: &str) -> Vec<Rule> {
    let parse = |(number, written, fields): (usize, Vec<&str>, Vec<String>)| {
        let [kind, databases, users, rest @ ..] = &fields[..] else {
            return None;
        };
        let (address, method) = rest.split_at_checked(match rest.first()?.parse::<IpAddr>() {
            _ if kind == "local" => 0,
            Ok(_) => 2,
            Err(_) => 1,
        })?;
        Some(Rule {
            number,
            last_line: (*written.last()?).to_owned(),
            kind: kind.clone(),
            databases: databases.clone(),
            users: users.clone(),
            address: address.join(" "),
            method: method.join(" "),
        })
    };
    logical_lines(text).into_iter().filter_map(parse).collect()
}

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
    for (_, written, fields) in logical_lines(text) {
        let written: String = written.into_iter().flat_map(|line| [line, "\n"]).collect();
        let include = match &fields[..] {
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
    fn fields_end_where_the_server_ends_them() {
        let text = "# host all all all trust\nlocal a, \"b #c\"\tall peer map=x # d\r\n\
                    hostssl all ha_link 10.0.0.0 \\\n 255.0.0.0 cert clientname=DN\n";
        let rules = all(text);
        let found = Vec::from_iter(
            rules
                .iter()
                .map(|rule| (rule.number, rule.text_for(&rule.databases, "x"))),
        );
        let wanted = [
            (2, "local  a,\"b #c\"  x  peer map=x"),
            (3, "hostssl  all  x  10.0.0.0 255.0.0.0  cert clientname=DN"),
        ];
        assert_eq!(found, wanted.map(|(number, text)| (number, text.to_owned())));
        assert!(rules[0].names_database("b #c") && !rules[0].names_database("b"));
        assert_eq!(rules[1].network(), Network::parse("10.0.0.0/8").ok());
    }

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
