//! pg_ha: PostgreSQL high availability and multi-master replication inside the server.
#![deny(unsafe_code)]

mod api;
mod backup;
mod configuration;
mod doctor;
mod group;
mod guc;
#[allow(unsafe_code)]
mod hooks;
mod init;
mod logical;
mod migration;
mod node;
#[allow(unsafe_code)]
mod pg;
mod router;
mod shard;
mod shmem;
mod status;
mod topology;
mod workers;
