//! A data directory's control file, as `pg_controldata` prints it.

use crate::error::{Error, Result};

/// The program's output in English.
#[derive(Debug)]
pub struct ControlFile(pub String);

impl ControlFile {
    /// The value behind a label, which is given without its colon.
    pub fn field(&self, label: &str) -> Result<&str> {
        let found = self
            .0
            .lines()
            .find_map(|line| line.strip_prefix(label)?.strip_prefix(':'));
        found
            .map(str::trim)
            .ok_or_else(|| Error::new(format!("pg_controldata shows no \"{label}\"")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_must_match_whole() {
        let file = ControlFile(
            "Latest checkpoint location:   0/28\nLatest checkpoint's NextXID:  0:731\n".to_owned(),
        );
        assert_eq!(file.field("Latest checkpoint's NextXID").unwrap(), "0:731");
        assert!(file.field("Latest checkpoint").is_err());
    }
}
