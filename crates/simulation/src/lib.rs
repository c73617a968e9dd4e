//! Seeded simulations of several nodes: random changes, deliveries in random order, repetitions, crashes, wrong clocks
//! and vacuum. The same seed gives the same history on every machine.
//!
//! The nodes here are models; what they do with a change is what the pure crates say. Each model keeps only what a
//! server can know, in the form in which it has it: a row's version is that of the transaction that wrote it, unless
//! `ha.row_versions` says otherwise.
#![forbid(unsafe_code)]

pub mod convergence;
pub mod failover;
mod random;

pub use random::Random;

/// Every set of the six streams among three groups, each by its provider and its subscriber.
pub fn cuts_among_three() -> impl Iterator<Item = Vec<(usize, usize)>> {
    const STREAMS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
    (0..1 << STREAMS.len()).map(|set: usize| {
        let members = (0..STREAMS.len()).filter(|bit| set >> bit & 1 == 1);
        members.map(|bit| STREAMS[bit]).collect()
    })
}
