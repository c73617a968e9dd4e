//! The entries of a dump: each object's statements follow a comment that names the object and its owner.

use std::collections::BTreeMap;

/// The comment with which an entry begins, if the text between two statements has one. pg_dump replaces the line breaks in
/// names, so no user can write such a line.
pub(super) fn heading(between: &str) -> Option<&str> {
    between.lines().rev().find(|line| line.starts_with("-- Name: "))
}

/// The roles that headings can name.
pub(super) struct Owners<'r>(BTreeMap<String, &'r String>);

impl<'r> Owners<'r> {
    /// `roles` are quoted where needed.
    pub(super) fn new(roles: &'r [String]) -> Self {
        let unquoted = |role: &str| match role.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            Some(name) => name.replace("\"\"", "\""),
            None => role.to_owned(),
        };
        // A role with a line break in its name must not pass for the one that has a space there.
        let (odd, plain): (Vec<_>, Vec<_>) = roles.iter().partition(|role| role.contains(['\n', '\r']));
        let entry = |role: &'r String| (unquoted(role).replace(['\n', '\r'], " "), role);
        Owners(plain.into_iter().chain(odd).map(entry).collect())
    }

    /// The owner in a heading. Names may contain the heading's own labels, so the longest match counts: it is the one that
    /// begins at pg_dump's label.
    pub(super) fn of(&self, heading: &str) -> Option<&'r String> {
        const LABEL: &str = "; Owner: ";
        let last = heading.rfind(LABEL)?;
        let tablespace = heading.rfind("; Tablespace: ").filter(|start| *start > last);
        [Some(heading.len()), tablespace]
            .into_iter()
            .flatten()
            .find_map(|end| {
                let starts = heading.match_indices(LABEL).map(|(start, _)| start + LABEL.len());
                starts
                    .filter_map(|start| self.0.get(heading.get(start..end)?))
                    .next()
                    .copied()
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_passes_for_another_owner() {
        let roles = [
            "postgres",
            "app",
            "\"x; Owner: postgres\"",
            "\"postgres; Tablespace: t\"",
            "\"a\nb\"",
            "\"a b\"",
        ]
        .map(str::to_owned);
        let owners = Owners::new(&roles);
        let owner = |name: &str, rest: &str| {
            let heading = format!("-- Name: {name}; Type: TABLE; Schema: public; Owner: {rest}");
            owners.of(&heading).map(String::as_str)
        };
        assert_eq!(owner("t", "app"), Some("app"));
        assert_eq!(owner("t", "app; Tablespace: fast"), Some("app"));
        assert_eq!(owner("t; Owner: postgres; Tablespace: t", "app"), Some("app"));
        assert_eq!(owner("t; Owner: postgres; Tablespace: t", "missing"), None);
        assert_eq!(owner("t", "x; Owner: postgres"), Some("\"x; Owner: postgres\""));
        assert_eq!(
            owner("t", "postgres; Tablespace: t"),
            Some("\"postgres; Tablespace: t\"")
        );
        assert_eq!(owner("t", "a b"), Some("\"a\nb\""));
        assert_eq!(owner("t", "-"), None);
    }
}
