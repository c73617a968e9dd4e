//! The site of a benchmark: where its servers run, and at what size.

use std::path::Path;

use anyhow::Result;
use devkit::process::ServerUser;
use devkit::server::{Prefix, Server};
use testkit::instance::Instance;

use super::figures::Samples;
use super::kind::Kind;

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
    pub(super) rounds: usize,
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

    /// Measures the peer and pg_ha once in each round, counted from 1. `measure` returns one value per figure.
    pub(super) fn alternate<T: Copy, const N: usize>(
        &self,
        subjects: [T; 2],
        measure: impl FnMut(T, usize) -> Result<[f64; N]>,
    ) -> Result<[Samples; N]> {
        alternate(self.rounds, subjects, measure)
    }
}

fn alternate<T: Copy, const N: usize>(
    rounds: usize,
    subjects: [T; 2],
    mut measure: impl FnMut(T, usize) -> Result<[f64; N]>,
) -> Result<[Samples; N]> {
    let mut figures = std::array::from_fn(|_| Samples::default());
    for round in 1..=rounds {
        // The order changes, because the second of a pair finds a warmer machine.
        for ours in [round % 2 == 0, round % 2 == 1] {
            let values = measure(subjects[usize::from(ours)], round)?;
            for (samples, value) in figures.iter_mut().zip(values) {
                if ours {
                    &mut samples.ours
                } else {
                    &mut samples.theirs
                }
                .push(value);
            }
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
        let [samples] = alternate(2, [10.0, 20.0], |subject, round| {
            order.push(subject);
            Ok([subject + round as f64])
        })
        .unwrap();
        assert_eq!(order, [10.0, 20.0, 20.0, 10.0]);
        assert_eq!(
            (samples.theirs, samples.ours),
            (vec![11.0, 12.0], vec![21.0, 22.0])
        );
    }
}
