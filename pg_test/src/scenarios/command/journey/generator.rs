//! The generator of journeys. It prefers pairs of steps that no journey has covered, and touches no file or server.

use std::collections::{BTreeSet, VecDeque};
use std::sync::LazyLock;

use anyhow::{Context, Result};

use super::step::{Kind, State, Step, Variant};
use super::steps::STEPS;

/// How many different steps must follow one that happens once.
const FOLLOWERS: usize = 3;
/// After so many steps of the owner's comes a drill.
const DRILL_INTERVAL: usize = 12;

fn of_kind(kind: Kind) -> impl Iterator<Item = &'static Step> {
    STEPS.iter().filter(move |step| step.kind == kind)
}

/// The steps that make pairs.
fn owners_steps() -> impl Iterator<Item = &'static Step> {
    of_kind(Kind::Repeatable).chain(of_kind(Kind::Once))
}

/// Whether the second step can be taken after the first. A group with a peer is not restored, for example.
fn can_follow(first: &Step, second: &Step) -> bool {
    static REACHABLE: LazyLock<BTreeSet<State>> = LazyLock::new(|| {
        let mut open = vec![State::first(Variant::Plain)];
        let mut seen = BTreeSet::new();
        while let Some(state) = open.pop() {
            if seen.insert(state) {
                open.extend(STEPS.iter().filter_map(|step| step.after(state)));
            }
        }
        seen
    });
    let mut between = REACHABLE.iter().filter_map(|state| first.after(*state));
    between.any(|state| second.after(state).is_some())
}

/// The steps of a list of names with commas or spaces.
pub(super) fn parse(list: &str) -> Result<Vec<&'static Step>> {
    let names = list.split([',', ' ']).filter(|name| !name.is_empty());
    let find = |name| {
        let step = STEPS.iter().find(|step| step.name == name);
        step.with_context(|| format!("there is no step {name:?}"))
    };
    names.map(find).collect()
}

/// The pairs that have passed. In a text, each is a line that begins with the two names.
#[derive(Default)]
pub(super) struct Coverage<'a>(BTreeSet<(&'a str, &'a str)>);

impl<'a> Coverage<'a> {
    pub(super) fn parse(text: &'a str) -> Self {
        let pair = |line: &'a str| {
            let mut words = line.split(' ');
            Some((words.next()?, words.next()?))
        };
        Self(text.lines().filter_map(pair).collect())
    }

    fn lacks(&self, first: &Step, second: &Step) -> bool {
        first.name != second.name && !self.0.contains(&(first.name, second.name))
    }

    /// How many further steps must follow this one.
    fn missing_after(&self, first: &Step) -> usize {
        if first.kind == Kind::Once {
            let followers = self.0.iter().filter(|(name, _)| *name == first.name);
            return FOLLOWERS.saturating_sub(followers.count());
        }
        let missing =
            of_kind(Kind::Repeatable).filter(|second| self.lacks(first, second) && can_follow(first, second));
        missing.count()
    }

    /// How many pairs are still wanted.
    pub(super) fn missing(&self) -> usize {
        owners_steps().map(|step| self.missing_after(step)).sum()
    }

    /// Whether this step covers a wanted pair, or is a rare one that begins such a pair.
    fn wants(&self, previous: Option<&Step>, step: &Step) -> bool {
        if step.kind == Kind::Once && self.missing_after(step) > 0 {
            return true;
        }
        previous.is_some_and(|previous| {
            let counts = match previous.kind {
                Kind::Once => self.missing_after(previous) > 0,
                _ => step.kind == Kind::Repeatable,
            };
            counts && self.lacks(previous, step)
        })
    }
}

/// The steps that a journey has taken.
pub(super) struct Route {
    state: State,
    taken: Vec<&'static Step>,
}

impl Route {
    pub(super) fn new(variant: Variant) -> Self {
        Self {
            state: State::first(variant),
            taken: Vec::new(),
        }
    }

    /// Fails if the step lacks what it needs.
    pub(super) fn push(&mut self, step: &'static Step) -> Result<()> {
        let after = step.after(self.state);
        self.state = after.with_context(|| format!("{} cannot be taken in {:?}", step.name, self.state))?;
        self.taken.push(step);
        Ok(())
    }

    /// The list that [`parse`] reads.
    pub(super) fn list(&self) -> String {
        Vec::from_iter(self.taken.iter().map(|step| step.name)).join(",")
    }

    /// The step with which the next one makes a pair.
    fn previous(&self) -> Option<&'static Step> {
        let last = self.taken.iter().rfind(|step| step.kind != Kind::Background);
        last.copied().filter(|step| step.kind != Kind::Drill)
    }

    /// The names of the pair that this step would complete.
    pub(super) fn pair_with(&self, step: &Step) -> Option<String> {
        let is_owners = matches!(step.kind, Kind::Repeatable | Kind::Once);
        let previous = self.previous().filter(|it| is_owners && it.name != step.name)?;
        Some(format!("{} {}", previous.name, step.name))
    }

    fn count(&self, kind: Kind) -> usize {
        self.taken.iter().filter(|step| step.kind == kind).count()
    }

    /// The next step of a journey with `length` steps of the owner's. At its end the consumer returns, and each drill follows.
    pub(super) fn draw(
        &self,
        length: usize,
        coverage: &Coverage<'_>,
        random: &mut fastrand::Rng,
    ) -> Option<&'static Step> {
        let done = self.count(Kind::Repeatable) + self.count(Kind::Once);
        let consumers_step = of_kind(Kind::Background).find(|step| step.after(self.state).is_some());
        let drills = self.count(Kind::Drill);
        let drill = of_kind(Kind::Drill).nth(drills % of_kind(Kind::Drill).count());
        if done >= length {
            if !self.state.has_consumer {
                return consumers_step;
            }
            let last = self.taken.iter().rev();
            let last_drills = last.take_while(|step| step.kind == Kind::Drill).count();
            return drill.filter(|_| last_drills < of_kind(Kind::Drill).count());
        }
        if drills < done / DRILL_INTERVAL {
            return drill;
        }
        let has_moved = self.taken.last().is_some_and(|it| it.kind == Kind::Background);
        if !has_moved && random.u8(..4) == 0 {
            return consumers_step;
        }
        self.towards_wanted(coverage, random)
    }

    /// The first step of a shortest way to a wanted pair, or any step if there is none.
    fn towards_wanted(&self, coverage: &Coverage<'_>, random: &mut fastrand::Rng) -> Option<&'static Step> {
        let mut steps = Vec::from_iter(owners_steps());
        random.shuffle(&mut steps);
        let mut ways = VecDeque::from([(None, self.state, self.previous())]);
        let mut seen = BTreeSet::new();
        while let Some((first, state, previous)) = ways.pop_front() {
            for &step in &steps {
                let Some(after) = step.after(state) else {
                    continue;
                };
                let first = first.or(Some(step));
                if coverage.wants(previous, step) {
                    return first;
                }
                if seen.insert((after, step.name)) {
                    ways.push_back((first, after, Some(step)));
                }
            }
        }
        steps.into_iter().find(|step| step.after(self.state).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VARIANTS: [Variant; 4] = [Variant::Plain, Variant::Witness, Variant::Peer, Variant::German];

    /// A whole journey, whose pairs are added to the text.
    fn journey(variant: Variant, seed: u64, length: usize, pairs: &mut String) -> Route {
        let mut route = Route::new(variant);
        let mut random = fastrand::Rng::with_seed(seed);
        while let Some(step) = route.draw(length, &Coverage::parse(pairs), &mut random) {
            pairs.extend(route.pair_with(step).map(|pair| pair + "\n"));
            route.push(step).unwrap();
        }
        route
    }

    fn route(list: &str) -> Result<Route> {
        let mut route = Route::new(Variant::Plain);
        parse(list)?.into_iter().try_for_each(|step| route.push(step))?;
        Ok(route)
    }

    #[test]
    fn slices_cover_all_pairs_with_few_spare_steps() {
        let wanted = Coverage::default().missing();
        assert_eq!(wanted, 21 * 20 - 2 + 8 * 3);
        let mut pairs = String::new();
        let slices = (0..).zip(VARIANTS.into_iter().cycle());
        for (seed, variant) in slices.take(wanted * 3 / 2 / 30) {
            journey(variant, seed, 30, &mut pairs);
        }
        assert_eq!(Coverage::parse(&pairs).missing(), 0);
    }

    #[test]
    fn the_last_pair_is_reached_by_the_shortest_way() {
        let mut pairs = String::new();
        for first in owners_steps() {
            pairs.extend(owners_steps().map(|second| format!("{} {}\n", first.name, second.name)));
        }
        let mut pairs = pairs.replace("part reinit\n", "");
        assert_eq!(Coverage::parse(&pairs).missing(), 1);
        journey(Variant::Plain, 1, 3, &mut pairs);
        assert!(pairs.ends_with("join part\npart reinit\n"));
    }

    #[test]
    fn a_seed_gives_one_journey_whose_list_can_be_replayed() {
        let list = |seed| journey(Variant::Plain, seed, 30, &mut String::new()).list();
        assert_eq!(list(1), list(1));
        assert_ne!(list(1), list(2));
        assert_eq!(route(&list(1)).unwrap().list(), list(1));
    }

    #[test]
    fn a_journey_ends_with_its_consumer_and_each_drill() {
        for seed in 0..10 {
            let route = journey(Variant::Peer, seed, 14, &mut String::new());
            assert!(route.state.has_consumer && route.state.has_peer);
            assert!(
                route
                    .list()
                    .ends_with("drill_failover,drill_reboot,drill_restore")
            );
            assert_eq!(route.count(Kind::Drill), 4);
        }
    }

    #[test]
    fn a_drill_parts_two_steps_and_the_consumer_does_not() {
        let reinit = parse("reinit").unwrap()[0];
        let pair = |list| route(list).unwrap().pair_with(reinit);
        assert_eq!(pair("crash,consumer_leaves").as_deref(), Some("crash reinit"));
        assert_eq!(pair("crash,drill_reboot"), None);
        assert_eq!(pair("reinit"), None);
    }

    #[test]
    fn a_list_is_refused_if_a_step_is_unknown_or_lacks_its_needs() {
        for list in ["crash,chrash", "part", "join,upgrade_in_place", "import,import"] {
            assert!(route(list).is_err(), "{list}");
        }
    }
}
