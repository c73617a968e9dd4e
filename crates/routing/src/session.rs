//! A client's session, which moves between backends without the client noticing.
//!
//! The caller passes bytes in and sends the bytes that come out. Each method consumes a prefix of its input; the caller
//! passes the rest again when more has arrived. Only the few messages that must be read are held back until they are
//! complete, so large rows and COPY data stream through.
//!
//! The session keeps a queue of the replies that the backend owes. With it, it hides the replies to its own messages,
//! takes back what a failed pipeline has skipped, and knows when the backend is free.

mod aliases;
mod begin;
mod copies;
mod crashes;
mod flow;
mod harmless;
mod link;
mod listening;
mod mentions;
mod message;
mod names;
mod outcome_query;
mod outline;
mod outstanding;
mod portals;
mod queue;
mod recovery;
mod refusal;
mod registry;
mod replies;
mod requests;
mod second_attempt;
mod shape;
mod standby;
mod state;
mod statements;
mod tags;
mod transaction;
mod type_oids;
mod unattached;

pub use self::crashes::Crashes;
pub use self::link::{Link, Parameters, Preferences};
pub use self::outcome_query::OutcomeQuery;
pub use self::recovery::{Recovery, conclude, recover};
pub use self::refusal::Unanswered;
pub use self::registry::Registry;
pub use self::second_attempt::{Loss, refuses_second_attempt};
pub use self::state::Session;
pub use self::transaction::in_doubt;
pub use self::unattached::{Need, ReadRequest};
