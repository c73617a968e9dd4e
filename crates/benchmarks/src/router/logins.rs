//! The login benchmark (`--parts logins`): new connections through the router and through PgBouncer, which either has the
//! passwords in a file or asks the server for each.

use std::fs;

use anyhow::Result;
use devkit::process::trimmed_output;
use testkit::instance::Instance;

use super::poolers::{self, Pooler};
use super::{CPU, Figure, THROUGHPUT, Workload, compare, footprint, row};
use crate::report::{self, Page, Section};
use crate::{DATABASE, Site};

pub(super) const PASSWORD: &str = "bench";
const HBA: &str =
    "local all all trust\nhost all app 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\n";
const CALLS: Figure = Figure {
    unit: "system calls/query",
    digits: 1,
};

#[rustfmt::skip]
const WORKLOADS: [Workload; 3] = [
    Workload { name: "trust", options: &["-S", "-C", "-U", "trusted"], queries: 1.0, transactions: 2000 },
    Workload { name: "SCRAM", options: &["-S", "-C", "-U", "app"], queries: 1.0, transactions: 160 },
    Workload { name: "SCRAM, TLS", options: &["-S", "-C", "-U", "app"], queries: 1.0, transactions: 160 },
];

/// All three have the same rules and certificate.
fn start_poolers(server: &Instance) -> Result<Vec<Pooler>> {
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
        poolers::start_pgbouncer(server, name, &directory.to_string_lossy(), &settings)
    };
    Ok(vec![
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
    let poolers = start_poolers(&server)?;
    let mut rows = Vec::new();
    for workload in &WORKLOADS {
        for clients in [1, 32] {
            let medians = compare(site, &server, &poolers, workload, clients)?;
            for (index, figure) in [THROUGHPUT, CPU].iter().enumerate() {
                let figures: Vec<Option<f64>> = medians.iter().map(|run| run.map(|run| run[index])).collect();
                rows.push(row(&format!("{}, {clients}", workload.name), figure, &figures));
            }
        }
        let calls = poolers
            .iter()
            .map(|pooler| footprint::traced(&server, pooler, workload, "trace=all", 100));
        rows.push(row(
            &format!("{}, 1", workload.name),
            &CALLS,
            &calls.collect::<Result<Vec<_>>>()?,
        ));
    }
    let names = poolers.iter().map(|pooler| pooler.name);
    Ok(Section {
        page: Page::Router,
        name: "logins".to_owned(),
        title: "New connections".to_owned(),
        preface: "`cargo bench-peers --parts logins`: pgbench opens a connection for each select, 2,000 times a run, or 160 \
                  times with SCRAM, where its own hashing limits the rate. Medians, and ratios as above. Only with \
                  `auth_query` does PgBouncer see a changed password at once; the CPU of that query is not counted."
            .to_owned(),
        header: report::strings(["login, clients", "figure"].into_iter().chain(names)),
        rows,
        names: 0,
    })
}
