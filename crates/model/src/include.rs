//! The `include` lines of PostgreSQL's configuration files, and the files for which they stand.

use std::path::{Path, PathBuf};

use crate::auto_conf;

/// PostgreSQL's limit for nested includes.
pub const MAX_DEPTH: usize = 10;

/// The first word of such a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Directive {
    /// `include`
    File,
    /// `include_if_exists`
    FileIfExists,
    /// `include_dir`
    Directory,
}

/// A line that includes other files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Include {
    /// What it includes.
    pub directive: Directive,
    /// The file or directory, as the line names it.
    pub name: String,
}

impl Include {
    /// The include that a line with these two words is, if any.
    #[must_use]
    pub fn new(word: &str, name: &str) -> Option<Include> {
        let directive = match word {
            "include" => Directive::File,
            "include_if_exists" => Directive::FileIfExists,
            "include_dir" => Directive::Directory,
            _ => return None,
        };
        Some(Include {
            directive,
            name: name.to_owned(),
        })
    }

    /// The include that a line of `postgresql.conf` is, if any.
    #[must_use]
    pub fn of_line(line: &str) -> Option<Include> {
        let (word, name) = auto_conf::assignment(line);
        Include::new(&word, &name)
    }

    /// The file or directory, for a line of the file `from`.
    #[must_use]
    pub fn path(&self, from: &Path) -> PathBuf {
        from.parent().unwrap_or(from).join(&self.name)
    }

    /// The files in the order in which the server reads them. `list` gives the names of a directory's files.
    pub fn files<E>(
        &self,
        from: &Path,
        list: impl FnOnce(&Path) -> Result<Vec<String>, E>,
    ) -> Result<Vec<PathBuf>, E> {
        let path = self.path(from);
        if self.directive != Directive::Directory {
            return Ok(vec![path]);
        }
        let mut names = list(&path)?;
        names.retain(|name| name.ends_with(".conf") && !name.starts_with('.'));
        names.sort();
        Ok(names.iter().map(|name| path.join(name)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(line: &str) -> Option<Vec<PathBuf>> {
        let names = ["b.conf", ".hidden.conf", ".conf", "a.conf~", "B.conf"].map(str::to_owned);
        let list = |_: &Path| Ok::<_, ()>(names.to_vec());
        Include::of_line(line)?
            .files(Path::new("/etc/pg/main.conf"), list)
            .ok()
    }

    #[test]
    fn a_directory_gives_its_visible_files_in_the_order_of_their_bytes() {
        let wanted = ["/etc/pg/conf.d/B.conf", "/etc/pg/conf.d/b.conf"].map(PathBuf::from);
        assert_eq!(files(" Include_Dir = 'conf.d' # why").unwrap(), wanted);
    }

    #[test]
    fn a_file_that_is_named_may_be_hidden() {
        assert_eq!(files("include '/.own'").unwrap(), [PathBuf::from("/.own")]);
        assert_eq!(files("# include 'a'"), None);
        assert_eq!(files("includes = 'a'"), None);
    }
}
