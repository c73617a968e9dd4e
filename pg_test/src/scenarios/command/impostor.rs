//! Failure story: an impostor takes a member's address, asks for a password, and gets one; or a client on another host is
//! served in clear text.
//!
//! db1 to db3 are a group, db4 is a second one, and db5 has the application.

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;
use testkit::network::Switch;

use super::hosts::Hosts;
use super::load::Background;
use super::machines::{DATA, Machines};
use super::operator::refused;
use crate::harness::impostor::{self, Impostor};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

const fn on_hosts(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run)
        .needs(&[Need::Hosts, Need::Openssl])
        .weight(2)
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    on_hosts(
        "impostor_readme",
        "after the manual's set-up on Debian's default server, an impostor gets a password",
        |stage| run(stage, readme),
    ),
    on_hosts(
        "impostor_own_certificates",
        "with the owner's certificates, an impostor gets a password",
        |stage| run(stage, own_certificates),
    )
    .full_only(),
    on_hosts(
        "impostor_older_readme",
        "the doctor's advice leaves an older group with Debian's certificate open",
        |stage| run(stage, older_readme),
    )
    .full_only(),
    on_hosts(
        "impostor_older_own_certificates",
        "the doctor's advice leaves an older group with its owner's certificates open, or replaces them",
        |stage| run(stage, older_own_certificates),
    )
    .full_only(),
    on_hosts(
        "impostor_md5_passwords",
        "a role with an MD5 password has no way through a router, or nothing names that way",
        md5_passwords,
    )
    .full_only(),
];

const APPLICATION: usize = 5;
const DEBIAN: &str = "/etc/ssl/certs/ssl-cert-snakeoil.pem";
const OWN: &str = "/mnt/backup/own.pem";
const SUPERUSER: &str = "export PGPASSWORD=superuser-secret PGUSER=postgres\n";
const FINDINGS: &str = "SELECT coalesce(string_agg(check_name, ', ' ORDER BY lower(check_name)), 'none') FROM ha.doctor() \
                         WHERE NOT ok AND hint ~ 'pg_ha tls enable' AND check_name !~ '^member'";
const CLEAR_CLIENTS: &str = "SELECT count(*) FROM ha.status_router_clients WHERE NOT ssl";
const CERTIFICATE: &str = "SHOW ssl_cert_file";
const RESUBSCRIBE: &str =
    "psql -X shop -c \"SELECT ha.sub_disable('from_n1')\" -c \"SELECT ha.sub_enable('from_n1')\"";
const REFUSAL: &str = "channel_binding=disable";

/// Commands that are given the impostor's address.
const DIRECT_COMMANDS: [&str; 8] = [
    "pg_ha standby -D new --name n5 --from db1.example.com",
    "pg_ha standby -D new --name n5 --from 'host=db1.example.com sslmode=require channel_binding=prefer'",
    "pg_ha witness -D new --name n5 --from postgresql://db1.example.com",
    "pg_ha join -D new --name n5 --from db1.example.com",
    "pg_ha status -h db1.example.com",
    "pg_ha doctor -h db1.example.com",
    "printf '[one]\\nhost=db1.example.com' >services; PGSERVICEFILE=services pg_ha status -d service=one",
    "PGHOST=db1.example.com pg_ha switchover",
];

/// Commands that learn it from another member.
const INDIRECT_COMMANDS: [&str; 3] = [
    "pg_ha standby -D new --name n5 --from db2.example.com",
    "pg_ha tls status -h db2.example.com",
    "pg_ha rotate-password -h db2.example.com",
];

fn run(stage: &Stage, set_up: fn(&Hosts) -> Result<()>) -> Result<()> {
    let hosts = Hosts::start(stage, APPLICATION)?;
    let steps = || {
        hosts.run(1, "root", "pg_createcluster --start 15 main -- --no-sync")?;
        hosts.run(1, POSTGRES, &make_certificate(OWN))?;
        set_up(&hosts)?;
        let answers = meet_impostors(&hosts)?;
        ensure!(answers.is_empty(), "these have answered:\n{}", answers.join("\n"));
        Ok(())
    };
    hosts.with_logs(steps())
}

fn make_certificate(file: &str) -> String {
    format!(
        "umask 077; openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=db1.example.com \
         -addext subjectAltName=DNS:db1.example.com -keyout made.key -out made.crt; cat made.crt made.key >{file}"
    )
}

fn readme(hosts: &Hosts) -> Result<()> {
    ensure!(
        hosts.sql(1, "postgres", CERTIFICATE)? == DEBIAN,
        "this machine lacks Debian's package ssl-cert"
    );
    create_cluster(hosts, "")?;
    require_tls_from_clients(hosts)
}

fn own_certificates(hosts: &Hosts) -> Result<()> {
    create_cluster(hosts, &own_options())?;
    require_tls_from_clients(hosts)
}

fn older_readme(hosts: &Hosts) -> Result<()> {
    create_cluster(hosts, "-c ssl=on")?;
    follow_the_doctor(hosts, "pg_ha_tls/server.pem")
}

fn older_own_certificates(hosts: &Hosts) -> Result<()> {
    create_cluster(hosts, &own_options())?;
    follow_the_doctor(hosts, OWN)
}

fn own_options() -> String {
    format!("-c ssl_cert_file={OWN} -c ssl_key_file={OWN}")
}

fn create_cluster(hosts: &Hosts, options: &str) -> Result<()> {
    let init = format!(
        "pg_ha init -D {DATA} --name n1 --host db1.example.com --dbname shop -c fsync=off \
         -c wal_retrieve_retry_interval=200ms {options}"
    );
    hosts.run(1, POSTGRES, &format!("{SUPERUSER}{init}"))?;
    for (number, verb) in [(2, "standby"), (3, "standby"), (4, "join --consistency eventual")] {
        let add = format!("pg_ha {verb} -D {DATA} --name n{number} --from db1.example.com");
        hosts.run(number, POSTGRES, &format!("{SUPERUSER}{add}"))?;
    }
    hosts.sql(1, "shop", "CREATE ROLE app LOGIN PASSWORD 'application-secret'")?;
    Ok(())
}

fn await_value(hosts: &Hosts, number: usize, query: &str, wanted: &str) -> Result<()> {
    wait::until(&format!("{query} gives {wanted} on db{number}"), TIMEOUT, || {
        let found = hosts.sql(number, "shop", query)?;
        Ok(Probe::when(found == wanted, found))
    })
}

fn edit_rules(hosts: &Hosts, number: usize, edit: &str) -> Result<()> {
    let script =
        format!("sed -i '{edit}' \"$(psql -XAtc 'SHOW hba_file')\"; psql -Xc 'SELECT pg_reload_conf()'");
    hosts.run(number, POSTGRES, &script).map(drop)
}

/// Gives the cluster the lines and connection strings of release 0.7.0, and then does what its doctor says.
fn follow_the_doctor(hosts: &Hosts, certificate: &str) -> Result<()> {
    const LOOSEN: &str = "psql -XAt shop <<'END'
        SELECT format('SELECT ha.node_set(%L, ''dsn'', %L)', node_name,
                      regexp_replace(dsn, ' (sslmode|channel_binding)=\\S+', '', 'g')) FROM ha.node_catalog \\gexec\nEND";
    const ADMIT: &str = "SELECT ha.access_replace(lines, regexp_replace(lines, '^hostssl', 'host', 'gn')) \
                           FROM ha.access_lines() lines";
    for number in [1, 4] {
        hosts.sql(number, "shop", ADMIT)?;
        hosts.run(number, POSTGRES, LOOSEN)?;
    }
    for number in 1..=4 {
        await_value(hosts, number, FINDINGS, "logins between nodes, TLS for clients")?;
    }
    // The command locks out no client that it can see.
    let in_clear_text = client("host=db2 port=6432 sslmode=disable");
    let stay = "mkfifo input; export PGPASSWORD=application-secret PGSSLMODE=disable
                exec psql -X -h db2 -p 6432 -U app -f input shop";
    let resident = Background(hosts.spawn(APPLICATION, stay, "resident.log")?);
    await_value(hosts, 2, CLEAR_CLIENTS, "1")?;
    let mut enable = hosts.shell(2, POSTGRES, "pg_ha tls enable")?;
    refused(&mut enable, 1, &Switch::address(APPLICATION))?;
    hosts.run(APPLICATION, POSTGRES, &in_clear_text)?;
    await_value(hosts, 1, FINDINGS, "TLS for clients")?;
    drop(resident);
    await_value(hosts, 2, CLEAR_CLIENTS, "0")?;
    hosts.run(2, POSTGRES, "pg_ha tls enable")?;
    for number in 1..=4 {
        await_value(hosts, number, CERTIFICATE, certificate)?;
    }
    require_tls_from_clients(hosts)
}

fn client(parameters: &str) -> String {
    format!(
        "PGPASSWORD=application-secret timeout 20 psql -XAtw 'dbname=shop user=app {parameters}' -c SELECT"
    )
}

/// Checks that only loopback and the networks that the owner names are served in clear text.
fn require_tls_from_clients(hosts: &Hosts) -> Result<()> {
    let ports = [
        "db1 port=5432",
        "db1 port=6432",
        "db2 port=6432",
        "db3 port=6433",
        "db4 port=5432",
    ];
    let in_clear_text = |address: &str| client(&format!("host={address} sslmode=disable"));
    for address in ports {
        let mut psql = hosts.shell(APPLICATION, POSTGRES, &in_clear_text(address))?;
        refused(&mut psql, 2, "no pg_hba.conf entry")?;
        hosts.until(APPLICATION, &client(&format!("host={address}")))?;
    }
    hosts.run(2, POSTGRES, &in_clear_text("127.0.0.1 port=6432"))?;
    let own = Switch::address(APPLICATION);
    hosts.run(
        3,
        POSTGRES,
        &format!("pg_ha allow {own} --no-tls; pg_ha tls enable"),
    )?;
    for address in ports {
        hosts.until(APPLICATION, &in_clear_text(address))?;
    }
    let mut elsewhere = hosts.shell(4, POSTGRES, &in_clear_text(ports[0]))?;
    refused(&mut elsewhere, 2, "no pg_hba.conf entry")?;
    (1..=4).try_for_each(|number| await_value(hosts, number, FINDINGS, "none"))
}

fn await_visit(impostor: &Impostor, number: usize, earlier: usize) -> Result<()> {
    wait::until(&format!("db{number} meets the impostor"), TIMEOUT, || {
        let visits = impostor.visits(&Switch::address(number));
        Ok(Probe::when(
            visits > earlier,
            format!("{:#?}", impostor.answers()),
        ))
    })
}

/// Runs a script that must lead a host to the impostor. Returns its messages.
fn send(hosts: &Hosts, impostor: &Impostor, number: usize, script: &str) -> Result<String> {
    let earlier = impostor.visits(&Switch::address(number));
    let output = hosts
        .shell(number, POSTGRES, &format!("{SUPERUSER}{script}"))?
        .output()?;
    let messages = String::from_utf8_lossy(&output.stderr).into_owned();
    await_visit(impostor, number, earlier).with_context(|| format!("{script}: {messages}"))?;
    Ok(messages)
}

fn impostor_at(hosts: &Hosts, number: usize) -> Result<Impostor> {
    hosts.run(APPLICATION, POSTGRES, &make_certificate("impostor.pem"))?;
    let certificate = hosts.home(APPLICATION).join("impostor.pem");
    Impostor::start(hosts.switch.namespace(number)?, &certificate)
}

/// Returns who has answered.
fn meet_impostors(hosts: &Hosts) -> Result<Vec<String>> {
    // This router gets the password itself.
    edit_rules(hosts, 2, "1i host shop app 127.0.0.1/32 password")?;
    let router = "exec pg_ha router --from db1.example.com,db2.example.com";
    let _router = Background(hosts.spawn(APPLICATION, router, "transcript")?);
    hosts.until(APPLICATION, &client("host=127.0.0.1 port=6432"))?;
    let mut answers = hosts.with_names_at(1, APPLICATION, || beside_running_primary(hosts))?;
    answers.extend(in_place_of_stopped_primary(hosts)?);
    Ok(answers)
}

/// The group still counts on its primary, so new connections go to the impostor that has its name.
fn beside_running_primary(hosts: &Hosts) -> Result<Vec<String>> {
    let impostor = impostor_at(hosts, APPLICATION)?;
    let end_backends = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'app'";
    hosts.sql(1, "shop", end_backends)?;
    for manner in impostor::manners() {
        impostor.behave(manner);
        let through_member = client("host=127.0.0.1 port=6432").replace("timeout 20", "timeout 1");
        send(hosts, &impostor, 2, &through_member)?;
        send(hosts, &impostor, 2, "pg_ha tls status")?;
        for command in INDIRECT_COMMANDS {
            send(hosts, &impostor, APPLICATION, command)?;
        }
    }
    Ok(impostor.answers())
}

fn in_place_of_stopped_primary(hosts: &Hosts) -> Result<Vec<String>> {
    let target = "pg_ha init -D target --name target --port 5500 -c fsync=off";
    hosts.run(APPLICATION, POSTGRES, target)?;
    // db3 plans to copy the primary, and begins when the impostor is there. The pause keeps the others knocking.
    let signal = |name: &str| {
        hosts.run(
            3,
            POSTGRES,
            &format!("kill -{name} $(head -1 {DATA}/postmaster.pid)"),
        )
    };
    signal("STOP")?;
    hosts.sql(1, "shop", "SELECT ha.reinit('n3')")?;
    hosts.until(3, &format!("ls {DATA}.ha/rejoin"))?;
    hosts.run(1, POSTGRES, "pg_ha pause")?;
    hosts.crash(1)?;
    let impostor = impostor_at(hosts, 1)?;
    signal("CONT")?;
    hosts.until(3, &format!("test ! -e {DATA}.ha/rejoin"))?;
    let router = "exec pg_ha router --from 'host=db1.example.com sslmode=prefer' --listen 127.0.0.1:7432";
    let _router = Background(hosts.spawn(APPLICATION, router, "router.log")?);
    hosts.until(APPLICATION, "grep 'for HTTP' router.log")?;
    let import = "pg_ha import --dry-run -p 5500 --from db1.example.com";
    let through_router = client("host=127.0.0.1 port=7432");
    let mut answers = Vec::new();
    for manner in impostor::manners() {
        impostor.behave(manner);
        for command in DIRECT_COMMANDS.into_iter().chain([import, &through_router]) {
            let messages = send(hosts, &impostor, APPLICATION, command)?;
            if !messages.contains(REFUSAL) {
                answers.push(format!("{command} does not say what to do: {messages}"));
            }
        }
        // The controller and the walreceiver, and the other group's subscription.
        await_visit(&impostor, 2, 0)?;
        send(hosts, &impostor, 4, RESUBSCRIBE)?;
    }
    answers.extend(impostor.answers());
    Ok(answers)
}

fn md5_passwords(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, 3)?;
    hosts.with_logs(log_in_by_md5(&hosts))
}

/// db1 and db2 are a group with its owner's certificate, and db3 has the application.
fn log_in_by_md5(hosts: &Hosts) -> Result<()> {
    const PASSES: &str = "SELECT ok FROM ha.doctor() WHERE check_name = 'router: channel binding'";
    hosts.run(1, POSTGRES, &make_certificate(OWN))?;
    let options = own_options();
    let init =
        format!("pg_ha init -D {DATA} --name n1 --host db1.example.com --dbname shop -c ssl=on {options}");
    hosts.run(1, POSTGRES, &format!("{SUPERUSER}{init} -c fsync=off"))?;
    let standby = format!("pg_ha standby -D {DATA} --name n2 --from db1.example.com");
    hosts.run(2, POSTGRES, &format!("{SUPERUSER}{standby}"))?;
    let by_md5 =
        |statement: &str| hosts.sql(1, "shop", &format!("SET password_encryption = md5; {statement}"));
    by_md5("CREATE ROLE app LOGIN PASSWORD 'application-secret'")?;
    for number in [1, 2] {
        edit_rules(hosts, number, "1i hostssl shop,postgres app,postgres all md5")?;
    }

    let verifying = format!("sslmode=verify-full sslrootcert={OWN}");
    for (port, option) in [(7000, "sslmode=require"), (7010, REFUSAL), (7020, &verifying)] {
        let router =
            format!("exec pg_ha router --from 'host=db1.example.com {option}' --listen 127.0.0.1:{port}");
        let _router = Background(hosts.spawn(3, &router, "transcript")?);
        hosts.until(3, &format!("grep ':{port} for clients' transcript"))?;
        let psql = client(&format!("host=127.0.0.1 port={port}"));
        if option == "sslmode=require" {
            refused(&mut hosts.shell(3, POSTGRES, &psql)?, 2, REFUSAL)?;
        } else {
            hosts.run(3, POSTGRES, &psql)?;
        }
    }

    let through_standby = client("host=db2 port=6432");
    hosts.until(
        3,
        &format!("({through_standby} || true) 2>&1 | grep 'Give the role a SCRAM password'"),
    )?;
    await_value(hosts, 1, PASSES, "f")?;
    hosts.run(1, POSTGRES, "pg_ha tls enable --force")?;
    hosts.until(3, &through_standby)?;
    await_value(hosts, 1, PASSES, "t")?;
    hosts.run(
        1,
        POSTGRES,
        &format!("(pg_ha doctor || true) | grep 'by md5.*{REFUSAL}'"),
    )?;

    // From a member, the command verifies the others with the nodes' root certificate.
    by_md5("ALTER ROLE postgres PASSWORD 'superuser-secret'")?;
    hosts.run(2, POSTGRES, "pg_ha tls renew")?;
    let from_outside = format!("{SUPERUSER}pg_ha status -h db1.example.com");
    refused(&mut hosts.shell(3, POSTGRES, &from_outside)?, 1, REFUSAL).map(drop)
}
