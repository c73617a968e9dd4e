//! The step that imports a third database, from Debian's server on the application's host.

use anyhow::Result;
use testkit::account::POSTGRES;

use super::deployment::{APPLICATION, Deployment, OLD, TIMEOUT};
use super::{advice, manual};

const DATABASE: &str = "blog";
const PASSWORD: &str = "quill";
const ROLES: &str = "CREATE ROLE blog LOGIN PASSWORD 'quill';
    CREATE ROLE admin LOGIN REPLICATION CREATEDB CREATEROLE PASSWORD 'a long secret' IN ROLE blog";

pub(super) fn run(deployment: &mut Deployment<'_>) -> Result<()> {
    let configure = format!(
        "pg_conftool {OLD} main set wal_level logical
         pg_conftool {OLD} main set listen_addresses '*'
         echo 'host all admin samenet scram-sha-256' >>/etc/postgresql/{OLD}/main/pg_hba.conf
         pg_ctlcluster {OLD} main restart"
    );
    deployment.run(APPLICATION, "root", &configure)?;
    deployment.sql(APPLICATION, "postgres", ROLES)?;
    deployment.sql(APPLICATION, "postgres", "CREATE DATABASE blog OWNER blog")?;
    let digest = deployment.create_tables(APPLICATION, DATABASE)?;
    // The cut-over keeps this client out, so its errors do not count. Its rows do.
    let client = deployment
        .application
        .client("host=127.0.0.1 port=5432", DATABASE, PASSWORD);
    client.await_progress(TIMEOUT)?;

    let host = deployment.any_with_data()?;
    let source = ("old.example.com", &format!("db{APPLICATION}.example.com")[..]);
    let passwords = (
        "shop:tea wiki:ink report:news",
        &format!("{DATABASE}:{PASSWORD}")[..],
    );
    deployment.follow(manual::REHEARSE_IMPORT, &[host], &[source])?;
    let output = deployment.follow(manual::BEGIN_IMPORT, &[host], &[source, passwords])?;
    deployment.run(host, POSTGRES, advice::after(&output, "To cut over, run:")?)?;
    drop(client);
    deployment.serve(DATABASE, PASSWORD.to_owned(), digest)?;
    deployment.operate("pg_ha database add blog").map(drop)
}
