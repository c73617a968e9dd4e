//! pg_ha: PostgreSQL high availability and multi-master replication inside the server.
#![deny(unsafe_code)]

#[macro_use]
#[allow(unsafe_code)]
mod pg;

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
mod router;
mod shard;
mod shmem;
mod status;
mod topology;
mod workers;
