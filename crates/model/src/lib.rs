//! Types that all parts of pg_ha share: nodes, WAL positions, epochs, time, connection strings, SQL text,
//! checksummed records, retry delays, and the group's replicated state.
//!
//! Everything here is pure: no PostgreSQL, no operating system, no clock. The caller passes in the time.
#![forbid(unsafe_code)]

pub mod access;
pub mod auto_conf;
pub mod backoff;
pub mod calendar;
pub mod conninfo;
pub mod findings;
pub mod group;
pub mod include;
pub mod marker;
pub mod node;
pub mod parameter;
pub mod position;
pub mod preload;
pub mod raw_text;
pub mod record;
pub mod redaction;
pub mod release;
pub mod report;
pub mod roll_call;
pub mod session;
pub mod slot_name;
pub mod sql;
pub mod text;
pub mod time;
pub mod too_old;
pub mod uid;
pub mod units;
pub mod wal;
pub mod wire;

pub use backoff::Backoff;
pub use conninfo::{Conninfo, ConninfoError};
pub use node::{NodeId, NodeIdError, NodeNameError, trailing_number, validate_node_name};
pub use position::{Epoch, Lsn, ParseLsnError, Timeline};
pub use release::{CatalogState, Release};
pub use time::{Millis, PgTimestamp};
pub use too_old::{TooOld, require_node_release, require_release};
