//! The refusal of a program that is older than [`Release::PREVIOUS`]: a member, a group, a server, a router or a command.

use crate::Release;
use crate::marker::TOO_OLD;

/// The hidden setting in which a router or a command names its version to a server.
pub const VERSION_SETTING: &str = "pg_ha.client_version";

/// A program that this release does not work with.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{who}{TOO_OLD}{version}; {} works with {} or later",
    Release::CURRENT,
    Release::PREVIOUS
)]
pub struct TooOld {
    who: String,
    version: String,
}

impl TooOld {
    /// The DETAIL of the refusal.
    pub const DETAIL: &str = "A rolling upgrade starts from the previous release.";

    /// The refusal of a program that sends no version, and is known by what it lacks.
    pub fn without_version(who: &str) -> TooOld {
        TooOld {
            who: who.to_owned(),
            version: format!("before {}", Release::PREVIOUS),
        }
    }

    /// The program's version.
    pub fn version(&self) -> &str {
        &self.version
    }

    /// The HINT of the refusal.
    pub fn hint() -> String {
        format!(
            "Stop all servers and routers, install {}, and start them. Or upgrade to {} first. See \
             docs/guides/older-releases.md.",
            Release::CURRENT,
            Release::PREVIOUS
        )
    }
}

/// Refuses `who`, such as `the router`, if its version is older than [`Release::PREVIOUS`]. A text that is no version
/// passes, such as the empty one of a node that has not answered yet.
pub fn require_release(who: &str, version: &str) -> Result<(), TooOld> {
    if Release::PREVIOUS.is_newer_than(version) {
        return Err(TooOld {
            who: who.to_owned(),
            version: version.to_owned(),
        });
    }
    Ok(())
}

/// [`require_release`] for a node.
pub fn require_node_release(name: &str, version: &str) -> Result<(), TooOld> {
    require_release(&format!("node \"{name}\""), version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_previous_release_is_the_oldest_that_passes() {
        let previous = Release::PREVIOUS.to_string();
        for version in [&previous, env!("CARGO_PKG_VERSION"), "99.0.0", ""] {
            assert_eq!(require_node_release("n2", version), Ok(()), "{version}");
        }
        assert_eq!(
            require_node_release("n2", "0.0.9").unwrap_err().to_string(),
            format!(
                "node \"n2\" runs pg_ha 0.0.9; {} works with {previous} or later",
                Release::CURRENT
            )
        );
    }
}
