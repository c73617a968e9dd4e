//! A login: the router's question about a client, and the agent's verdict.

use serde::{Deserialize, Serialize};

/// A client that wants to log in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginQuestion {}

/// What the server's `pg_hba.conf` and roles say about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginVerdict {}
