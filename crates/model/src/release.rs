//! Releases of pg_ha, by which a node decides what its own catalog and other nodes can do.

use std::fmt;

/// A feature release. The patch releases of one have the same catalog and protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    major: u16,
    minor: u16,
}

impl Release {
    pub const CURRENT: Release = Release { major: 0, minor: 9 };
    /// The oldest release whose programs work with this one. Code that exists for it asks for this name, so that the
    /// next release finds that code.
    pub const PREVIOUS: Release = Release { major: 0, minor: 8 };

    /// The release of a version such as `1.4.1`. None for any other text, such as the empty one of a node that has not
    /// answered yet.
    pub fn of(version: &str) -> Option<Release> {
        let mut parts = version.splitn(3, '.');
        let mut number = || parts.next()?.parse().ok();
        let (major, minor) = (number()?, number()?);
        Some(Release { major, minor })
    }

    /// Whether a node that reports this version is known to lack the release.
    pub fn is_newer_than(self, version: &str) -> bool {
        Release::of(version).is_some_and(|theirs| theirs < self)
    }
}

/// Its first version, such as `0.9.0`.
impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.major, self.minor)
    }
}

/// What the extension's catalog in one database has. It lags behind the library until `ALTER EXTENSION pg_ha UPDATE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CatalogState {
    /// The database has no extension.
    Absent,
    /// It is older than [`Release::PREVIOUS`], to which the primary updates it by itself.
    Outdated,
    Previous,
    Current,
}

impl CatalogState {
    /// The state of a catalog of this release, or of none.
    pub fn of(installed: Option<Release>) -> CatalogState {
        match installed {
            None => CatalogState::Absent,
            Some(release) if release < Release::PREVIOUS => CatalogState::Outdated,
            Some(Release::PREVIOUS) => CatalogState::Previous,
            Some(_) => CatalogState::Current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CatalogState, Release};

    const THIRD: Release = Release { major: 0, minor: 3 };

    #[test]
    fn the_current_release_is_the_version_of_the_crate() {
        assert_eq!(Release::of(env!("CARGO_PKG_VERSION")), Some(Release::CURRENT));
        assert_eq!(Release::PREVIOUS.minor + 1, Release::CURRENT.minor);
    }

    #[test]
    fn a_catalog_has_one_of_four_states() {
        for (release, state) in [
            (None, CatalogState::Absent),
            (Release::of("0.0.9"), CatalogState::Outdated),
            (Some(Release::PREVIOUS), CatalogState::Previous),
            (Some(Release::CURRENT), CatalogState::Current),
        ] {
            assert_eq!(CatalogState::of(release), state);
        }
    }

    #[test]
    fn releases_are_ordered_by_number() {
        assert!(THIRD.is_newer_than("0.2.0") && THIRD.is_newer_than("0.1.17"));
        for version in ["0.3.0", "0.3.1-rc1", "0.10.0", "1.0.0"] {
            assert!(!THIRD.is_newer_than(version), "{version}");
        }
    }

    #[test]
    fn an_unknown_version_is_not_taken_for_an_old_one() {
        for version in ["", "0", "0.", ".2.0", "0.x.0", "-1.2.0", "0.99999.0", "devel"] {
            assert_eq!(Release::of(version), None, "{version}");
            assert!(!THIRD.is_newer_than(version), "{version}");
        }
    }
}
