//! An owned pre-image, which the applier keeps until the next message brings its change.

use pg_ha_replication::protocol::codec::{Decoder, Encoder, Message, Prior};

use super::toast_fetch::CompleteError;

/// A [`PreImage`] stored as its encoded message.
#[derive(Clone)]
pub(crate) struct Kept(Vec<u8>);

impl Kept {
    pub(crate) fn keep(prior: &Prior<'_>) -> Result<Kept, CompleteError> {
        let mut encoder = Encoder::new();
        encoder.message(&Message::Prior(*prior))?;
        Ok(Kept(encoder.as_bytes().to_vec()))
    }

    /// The decoded pre-image.
    pub(crate) fn prior(&self) -> Option<Prior<'_>> {
        match Decoder::new(&self.0).next() {
            Ok(Some(Message::Prior(prior))) => Some(prior),
            _ => None,
        }
    }

    /// The encoded message.
    pub(crate) fn message(&self) -> &[u8] {
        &self.0
    }
}
