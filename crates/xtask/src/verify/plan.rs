//! The plan of a verification: which checks each tier runs on which PostgreSQL versions.

use super::scenarios::Selection;
use crate::arguments::VerifyArguments;
use devkit::extension::Profile;
use devkit::server::Major;

/// How much a run checks. Each tier contains the tiers before it, except that the default one has no lints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    Quick,
    Default,
    Full,
}

impl Tier {
    pub(super) fn of(arguments: &VerifyArguments) -> Self {
        if arguments.full {
            Tier::Full
        } else if arguments.quick {
            Tier::Quick
        } else {
            Tier::Default
        }
    }
}

/// The checks on one server version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct VersionPlan {
    pub(super) major: Major,
    pub(super) lints: bool,
    /// They follow the build and the SQL regression files.
    pub(super) scenarios: Selection<'static>,
}

/// The versions of a run, the main one first.
pub(super) fn versions(arguments: &VerifyArguments, main: Major) -> Vec<VersionPlan> {
    let tier = Tier::of(arguments);
    let mut versions = vec![VersionPlan {
        major: main,
        // Clippy compiles everything once more, which a first run on a fresh machine should not wait for.
        lints: tier != Tier::Default || arguments.parts.is_some(),
        scenarios: match tier {
            Tier::Quick => Selection::Smoke,
            Tier::Default => Selection::Default,
            Tier::Full => Selection::All,
        },
    }];
    if arguments.build.server.is_given() || tier != Tier::Full {
        return versions;
    }
    versions.push(VersionPlan {
        major: main.partner(),
        lints: true,
        scenarios: Selection::FirstOfEachFamily,
    });
    let others = Major::stable().filter(|major| ![main, main.partner()].contains(major));
    versions.extend(others.map(|major| VersionPlan {
        major,
        lints: false,
        scenarios: Selection::Smoke,
    }));
    versions
}

/// The profile of a version's build. Optimising pays only on a version that runs scenarios for hours.
pub(super) fn profile(arguments: &VerifyArguments, is_main: bool) -> Profile {
    match arguments.build.profile() {
        Profile::Test if is_main && (arguments.full || arguments.long) => Profile::Scenarios,
        chosen => chosen,
    }
}

#[cfg(test)]
mod tests {
    use super::Selection::{All, Default, FirstOfEachFamily, Smoke};
    use super::*;

    fn arguments(line: &str) -> VerifyArguments {
        VerifyArguments::from_words(line.split_whitespace()).unwrap()
    }

    fn planned(line: &str, main: &str) -> Vec<(u16, Selection<'static>)> {
        let versions = versions(&arguments(line), main.parse().unwrap());
        versions
            .iter()
            .map(|version| (version.major.number(), version.scenarios))
            .collect()
    }

    #[test]
    fn only_the_main_version_of_a_full_run_is_optimised() {
        assert_eq!(profile(&arguments(""), true), Profile::Test);
        assert_eq!(profile(&arguments("--full"), true), Profile::Scenarios);
        assert_eq!(profile(&arguments("--full"), false), Profile::Test);
        assert_eq!(profile(&arguments("--full --release"), true), Profile::Release);
    }

    #[test]
    fn only_the_default_tier_lacks_the_lints() {
        let main = "15".parse().unwrap();
        assert!(!versions(&arguments(""), main)[0].lints);
        for line in ["--quick", "--full", "--parts lints"] {
            assert!(versions(&arguments(line), main)[0].lints, "{line}");
        }
    }

    #[test]
    fn tiers_choose_versions_and_scenarios() {
        assert_eq!(planned("--quick", "15"), [(15, Smoke)]);
        assert_eq!(planned("", "17"), [(17, Default)]);
        assert_eq!(planned("--full", "18")[..2], [(18, All), (15, FirstOfEachFamily)]);
        assert_eq!(
            planned("--full", "15"),
            [(15, All), (18, FirstOfEachFamily), (16, Smoke), (17, Smoke)]
        );
        assert_eq!(planned("--full --pg 17", "17"), [(17, All)]);
        assert_eq!(planned("--pg 19", "19"), [(19, Default)]);
        assert_eq!(planned("--pg-config x", "16"), [(16, Default)]);
    }
}
