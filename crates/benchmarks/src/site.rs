//! The site of a benchmark: where its servers run, and at what size.

use std::array::from_fn;
use std::path::Path;

use anyhow::Result;
use devkit::process::ServerUser;
use devkit::server::{Prefix, Server};
use testkit::instance::Instance;

use super::figures::Samples;
use super::kind::Kind;
use super::ratio::Ratio;

const FIRST_PORT: u16 = 7700;

/// fsync and synchronous_commit keep their defaults. Periodic work must not hit only one of the compared servers, and
/// native replication's launcher must not idle for five seconds before it starts a worker.
const SETTINGS: &str =
    "autovacuum = off\nmax_wal_size = 16GB\ncheckpoint_timeout = 1h\nwal_retrieve_retry_interval = 200ms\n";

#[derive(Clone, Copy)]
pub(super) struct Site<'a> {
    pub(super) server: &'a Server,
    pub(super) prefix: &'a Prefix,
    pub(super) user: &'a ServerUser,
    pub(super) directory: &'a Path,
    pub(super) rounds: Rounds,
    /// `--rounds` was given.
    pub(super) rounds_are_chosen: bool,
    /// `--small`: the run tests the benchmark itself.
    pub(super) small: bool,
}

impl Site<'_> {
    pub(super) fn size(&self, full: usize) -> usize {
        if self.small { full.div_ceil(10) } else { full }
    }

    /// Starts a server for one kind of replication. A number at the end of `name` becomes the node's id.
    pub(super) fn start(&self, kind: Kind, name: &str, settings: &str) -> Result<Instance> {
        let settings = format!("{SETTINGS}{}{settings}", kind.settings());
        let mut server = Instance::create(&self.prefix.bin, self.user, self.directory, name, &settings)?;
        if let Some(plugin) = kind.output_plugin()
            && server.has_setting("output_plugin_libraries")
        {
            server.configure(&format!("output_plugin_libraries = 'pgoutput, {plugin}'\n"))?;
        }
        server.start(FIRST_PORT)?;
        Ok(server)
    }

    /// The same site for a measurement whose rounds are long or short. `--rounds` takes precedence.
    pub(super) fn with_rounds(&self, rounds: Rounds) -> Self {
        if self.rounds_are_chosen {
            *self
        } else {
            Self { rounds, ..*self }
        }
    }

    /// Measures the peer and pg_ha once in each round, counted from 1. `measure` returns one value per figure.
    pub(super) fn alternate<T: Copy, const N: usize>(
        &self,
        [theirs, ours]: [T; 2],
        measure: impl FnMut(T, usize) -> Result<[f64; N]>,
    ) -> Result<[Samples; N]> {
        Ok(rotate(self.rounds, &[theirs], ours, measure)?.remove(0))
    }

    /// Like [`Self::alternate`], with the figures against each of several peers.
    pub(super) fn rotate<T: Copy, const N: usize>(
        &self,
        peers: &[T],
        ours: T,
        measure: impl FnMut(T, usize) -> Result<[f64; N]>,
    ) -> Result<Vec<[Samples; N]>> {
        rotate(self.rounds, peers, ours, measure)
    }
}

/// After the fewest rounds, a measurement ends as soon as all its ratios are settled.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rounds {
    pub(super) fewest: usize,
    pub(super) most: usize,
}

impl Rounds {
    pub(super) const fn exactly(rounds: usize) -> Self {
        Self {
            fewest: rounds,
            most: rounds,
        }
    }

    pub(super) const fn up_to(most: usize) -> Self {
        Self { fewest: 3, most }
    }
}

fn rotate<T: Copy, const N: usize>(
    rounds: Rounds,
    peers: &[T],
    ours: T,
    mut measure: impl FnMut(T, usize) -> Result<[f64; N]>,
) -> Result<Vec<[Samples; N]>> {
    let mut figures: Vec<[Samples; N]> = vec![from_fn(|_| Samples::default()); peers.len()];
    let subjects = peers.len() + 1;
    for round in 1..=rounds.most {
        // The order changes, because a later run finds a warmer machine.
        for place in (0..subjects).map(|place| (place + round - 1) % subjects) {
            if let Some(peer) = peers.get(place) {
                for (samples, value) in figures[place].iter_mut().zip(measure(*peer, round)?) {
                    samples.theirs.push(value);
                }
            } else {
                let values = measure(ours, round)?;
                for (samples, value) in figures.iter_mut().flat_map(|peer| peer.iter_mut().zip(values)) {
                    samples.ours.push(value);
                }
            }
        }
        let mut ratios = figures.iter().flatten().filter_map(Samples::ratio);
        if round >= rounds.fewest && ratios.all(Ratio::is_settled) {
            break;
        }
    }
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_changes_with_each_round_and_values_stay_with_their_subject() {
        let mut order = Vec::new();
        let figures = rotate(Rounds::exactly(2), &[10.0, 20.0], 30.0, |subject, round| {
            order.push(subject);
            Ok([subject + round as f64])
        })
        .unwrap();
        assert_eq!(order, [10.0, 20.0, 30.0, 20.0, 30.0, 10.0]);
        assert_eq!(figures[0][0].theirs, [11.0, 12.0]);
        assert_eq!(figures[1][0].theirs, [21.0, 22.0]);
        assert!(figures.iter().all(|[samples]| samples.ours == [31.0, 32.0]));
    }

    /// The rounds of a measurement in which the peer has 1, and pg_ha `values` again and again.
    fn rounds_with(values: &[f64]) -> usize {
        let measure = |ours, round: usize| Ok([if ours { values[round % values.len()] } else { 1.0 }]);
        rotate(Rounds::up_to(20), &[false], true, measure).unwrap()[0][0]
            .ours
            .len()
    }

    #[test]
    fn rounds_go_on_until_the_ratio_is_settled() {
        assert_eq!(rounds_with(&[2.0, 3.0]), 3);
        assert_eq!(rounds_with(&[1.0, 1.05]), 5);
        assert_eq!(rounds_with(&[0.9, 1.2]), 20);
    }
}
