//! `Published`: a value in shared memory that has no fixed layout.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::text::Text;
use crate::pg::shmem::Guarded;

/// A value that one process publishes as JSON of at most `N` bytes.
#[repr(C)]
pub(crate) struct Published<const N: usize>(pub(super) Guarded<Text<N>>);

impl<const N: usize> Published<N> {
    pub(crate) fn set(&self, value: &impl Serialize) {
        let json = serde_json::to_string(value).unwrap_or_default();
        self.0.write(|text| text.set(&json));
    }

    /// `None` if nothing was published, or it did not fit.
    pub(crate) fn get<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(&self.0.read(|text| text.as_str().to_owned())).ok()
    }
}
