//! An owned pre-image, which the applier keeps until the next message brings its change.

use pg_ha_replication::protocol::codec::{Decoder, Encoder, Message, Prior};

use super::toast_fetch::ToastFetchError;

/// A [`PreImage`] stored as its encoded message.
#[derive(Clone)]
pub(crate) struct OwnedPreImage(Vec<u8>);

impl OwnedPreImage {
    pub(crate) fn new(pre_image: &Prior<'_>) -> Result<OwnedPreImage, ToastFetchError> {
        let mut encoder = Encoder::new();
        encoder.message(&Message::Prior(*pre_image))?;
        Ok(OwnedPreImage(encoder.as_bytes().to_vec()))
    }

    /// The decoded pre-image.
    pub(crate) fn pre_image(&self) -> Option<Prior<'_>> {
        match Decoder::new(&self.0).next() {
            Ok(Some(Message::Prior(pre_image))) => Some(pre_image),
            _ => None,
        }
    }

    /// The encoded message.
    pub(crate) fn message(&self) -> &[u8] {
        &self.0
    }
}
