//! What is told before a change, until the change comes: in the next message of the same frame, or of the spool.

use pg_ha_replication::protocol::codec::{Decoder, Encoder, Message, Prior};

use super::toast_fetch::CompleteError;

/// A [`Prior`] with memory of its own: the message, encoded.
#[derive(Clone)]
pub(crate) struct Kept(Vec<u8>);

impl Kept {
    pub(crate) fn keep(prior: &Prior<'_>) -> Result<Kept, CompleteError> {
        let mut encoder = Encoder::new();
        encoder.message(&Message::Prior(*prior))?;
        Ok(Kept(encoder.as_bytes().to_vec()))
    }

    /// It itself.
    pub(crate) fn prior(&self) -> Option<Prior<'_>> {
        match Decoder::new(&self.0).next() {
            Ok(Some(Message::Prior(prior))) => Some(prior),
            _ => None,
        }
    }

    /// As it came.
    pub(crate) fn message(&self) -> &[u8] {
        &self.0
    }
}
