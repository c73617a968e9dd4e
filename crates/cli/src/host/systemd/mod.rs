//! systemd: the unit that runs a server, pg_ha's drop-ins for it, and the part of a command that keeps root.
//!
//! Root trusts nothing that the server's user can write. So a command that root starts [splits](split): a child without
//! root does the work and reads all of the server's files, and asks its parent for the few steps of [`root`].

mod added_commands;
pub(crate) mod drop_in;
pub(crate) mod root;
pub(crate) mod split;
pub(crate) mod systemctl;
pub(crate) mod unit;
