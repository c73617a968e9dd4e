//! Calls of pg_ha's own functions on another node. Each takes a request and returns a reply, both as JSON.

use pg_ha_model::sql::quote_literal;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::connection::Peer;
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::FirstValue;

/// A request to another node.
pub(crate) trait Call: Serialize {
    /// The function in schema `ha` that answers it.
    const FUNCTION: &str;

    /// The error for a request or reply of the wrong form.
    fn invalid(error: serde_json::Error) -> Report;

    /// The call as a statement without parameters, which can be sent together with others.
    fn statement(&self) -> String {
        let request = serde_json::to_string(self).unwrap_or_default();
        format!("SELECT ha.{}({})", Self::FUNCTION, quote_literal(&request))
    }
}

impl Peer {
    pub(crate) fn call<C: Call, Reply: DeserializeOwned>(&mut self, request: &C) -> SqlResult<Reply> {
        let request = serde_json::to_string(request).map_err(C::invalid)?;
        let reply = self.query(&format!("SELECT ha.{}($1)::text", C::FUNCTION), &[&request])?;
        serde_json::from_str(&reply.value().unwrap_or_default()).map_err(C::invalid)
    }
}
