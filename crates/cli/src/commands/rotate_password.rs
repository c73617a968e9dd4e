//! `pg_ha rotate-password`: gives the nodes a new password.

use crate::cluster::link::rotation;
use crate::cluster::session::Session;
use crate::host::password;
use crate::terminal::error::Result;

pub(crate) fn run(session: &Session) -> Result<()> {
    rotation::change_to(session, &password::generate()?)
}
