//! Sequences in the dispatcher: the local ones pass the values that the provider has drawn.

use pg_ha_replication::protocol::codec::Logical;

use super::{ApplierError, Dispatcher, Progress};
use crate::logical::sequence;
use crate::pg::bgworker;

impl Dispatcher {
    /// Handles a [`sequence::DRAWN_MESSAGE`]. It is no change: it takes effect whatever becomes of its transaction.
    pub(super) fn pass_drawn(
        &self,
        logical: &Logical<'_>,
        progress: &mut dyn Progress,
    ) -> Result<(), ApplierError> {
        let pass = || sequence::pass_drawn(logical.content).map_err(ApplierError::Message);
        match &self.transaction.open {
            Some(open) if open.skip => Ok(()),
            Some(_) => pass(),
            None => {
                bgworker::in_transaction(pass).map_err(ApplierError::Raised)??;
                progress.received(logical.lsn.0);
                Ok(())
            }
        }
    }
}
