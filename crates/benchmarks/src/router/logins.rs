//! The login benchmark (`--parts logins`): new connections through the router and through PgBouncer, which either has the
//! passwords in a file or asks the server for each.

use std::fs;

use anyhow::Result;
use devkit::process::trimmed_output;
use testkit::instance::Instance;

use super::load::Client;
use super::poolers::{self, Pooler};
use super::{CLIENTS, PASSWORD, Workload, compare};
use crate::figures::section;
use crate::report::{Page, Section};
use crate::{DATABASE, Site};

const HBA: &str =
    "local all all trust\nhost all app 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\n";

/// All three have the same rules and certificate.
fn start_poolers(server: &Instance) -> Result<[Pooler; 3]> {
    let directory = &server.paths.socket_directory;
    let (hba, certificate) = (
        server.paths.data.join("pg_hba.conf"),
        directory.join("logins.pem"),
    );
    let request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=localhost -keyout";
    trimmed_output(
        server
            .user
            .command("openssl")
            .args(request.split(' '))
            .arg(&certificate)
            .arg("-out")
            .arg(&certificate),
    )?;
    fs::write(&hba, HBA)?;
    let (hba, certificate) = (hba.display(), certificate.display());
    server.configure(&format!(
        "ssl = on\nssl_cert_file = '{certificate}'\nssl_key_file = '{certificate}'\n"
    ))?;
    for role in ["app", "trusted"] {
        server.sql(
            DATABASE,
            &format!("CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}' IN ROLE pg_read_all_data"),
        )?;
    }
    let users = directory.join("passwords.txt");
    fs::write(
        &users,
        server.sql(
            DATABASE,
            "SELECT format('\"%s\" \"%s\"', usename, passwd) FROM pg_shadow",
        )? + "\n",
    )?;
    let bouncer = |name, source: &str| {
        let settings = format!(
            "auth_type = hba\nauth_hba_file = {hba}\nclient_tls_sslmode = allow\nclient_tls_cert_file = {certificate}\n\
             client_tls_key_file = {certificate}\n{source}\n"
        );
        poolers::start_pgbouncer(server, name, &format!("host={}", directory.display()), &settings)
    };
    Ok([
        poolers::start_router(server)?,
        bouncer(
            "PgBouncer, auth_file",
            &format!("auth_file = {}", users.display()),
        )?,
        bouncer("PgBouncer, auth_query", "auth_user = postgres")?,
    ])
}

pub(crate) fn run(site: &Site<'_>) -> Result<Section> {
    poolers::install()?;
    let server = poolers::start_server(site, "logins", 1)?;
    let [router, with_file, with_query] = start_poolers(&server)?;
    let peers = [with_file.route(), with_query.route()];
    let client = Client::pgbench(&["-S", "-C"]);
    let mut rows = Vec::new();
    for (name, login, transactions) in [
        ("`trust`", "user=trusted sslmode=disable", 3200),
        ("SCRAM and TLS", "user=app sslmode=require", 64),
    ] {
        let workload = Workload {
            name,
            client: &client,
            login,
            clients: CLIENTS,
            transactions,
        };
        rows.extend(compare(site, &server, &workload, &peers, router.route())?);
    }
    let method = "32 clients of pgbench open a connection for each select. With SCRAM, their own hashing limits the rate. Only \
                  with `auth_query` does PgBouncer see a changed password at once, as the router does.";
    Ok(section(Page::Router, "logins", "New connections", method, &rows))
}
