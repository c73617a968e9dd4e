//! A statement's shape: what the server made of its text when a client prepared it.
//!
//! The client encodes parameters and decodes rows by it. A copy with another shape must never run in its place.

use std::sync::{Arc, OnceLock};

use pg_ha_router_api::directive::{self, digest};

use super::message::text_of;
use crate::memory::Charge;

/// A shape, once the server has described the statement.
pub(super) type SharedShape = Arc<OnceLock<Shape>>;

#[derive(Default)]
pub(super) struct Shape {
    /// The body of ParameterDescription, which is also the end of a Parse message.
    pub(super) parameters: Vec<u8>,
    /// The values of the settings that affect parsing, as the backend has encoded them.
    pub(super) settings: String,
    pub(super) columns: Vec<u32>,
    pub(super) result: u64,
    /// The catalog in which the OIDs of its types have their meaning; 0 while it is not complete.
    pub(super) catalog: u64,
    /// Equal for shapes that are interchangeable.
    pub(super) identity: u64,
    pub(super) memory: Charge,
}

impl Shape {
    /// Makes it empty, and keeps its memory.
    pub(super) fn clear(&mut self) {
        self.parameters.clear();
        self.settings.clear();
        self.columns.clear();
        self.catalog = 0;
    }

    /// Takes the body of ParameterDescription.
    pub(super) fn set_parameters(&mut self, description: &[u8]) {
        self.parameters.clear();
        self.parameters.extend_from_slice(description);
    }

    /// Takes the body of RowDescription or NoData.
    pub(super) fn complete(&mut self, description: &[u8], catalog: u64) {
        let oid =
            |(_, fields): (_, &[u8; 10])| u32::from_be_bytes([fields[0], fields[1], fields[2], fields[3]]);
        self.columns.clear();
        self.columns.extend(directive::columns(description).map(oid));
        self.result = directive::result_digest(description);
        self.identity = self.result ^ digest(self.parameters.iter().chain(self.settings.as_bytes()));
        self.catalog = catalog;
    }

    /// Whether a backend with this catalog can prepare the statement again as it was.
    pub(super) fn holds_in(&self, catalog: u64) -> bool {
        catalog != 0 && self.catalog == catalog && !self.parameters.is_empty()
    }

    /// The parts of a definition that fixes every parameter's type.
    pub(super) fn definition<'a>(&'a self, original: &'a [u8]) -> [&'a [u8]; 3] {
        [text_of(original), b"\0", &self.parameters]
    }

    pub(super) fn parameter_types(&self) -> Vec<u32> {
        let (oids, _) = self.parameters.get(2..).unwrap_or_default().as_chunks();
        oids.iter().copied().map(u32::from_be_bytes).collect()
    }
}
