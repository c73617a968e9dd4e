//! The applier of another group's DDL, and its worker.
//!
//! The applier locks the tables as the [`freezer`], may run a [`trial`], and replays each [`entry`]. What takes long is left
//! to [`jobs`].

mod entry;
mod environment;
pub(crate) mod freezer;
mod index;
pub(crate) mod jobs;
pub(crate) mod local_views;
pub(crate) mod lost;
mod obstacles;
pub(crate) mod rerun;
pub(crate) mod skip;
pub(crate) mod trial;

pub(crate) use entry::{receive_rows, replay};
pub(crate) use index::begin_index;
