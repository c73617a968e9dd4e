//! `pg_ha tls`: makes, renews and shows the certificates of a running cluster.

use serde_json::{Value, json};

use crate::cluster::certificates;
use crate::cluster::link::tls;
use crate::cluster::session::Session;
use crate::cluster::target::Target;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TlsAction {
    /// Give every member a certificate, protect the nodes' logins, and require TLS from other hosts
    Enable {
        /// Replace certificates of your own too
        #[arg(long)]
        force: bool,
        /// Require TLS also from clients that are connected without it
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Replace every member's certificate and key now
    Renew {
        /// Replace the authority too; clients then need the new root certificate
        #[arg(long)]
        authority: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Show every member's certificate
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Print the root certificate, with which clients verify the members
    Root(Target),
}

impl TlsAction {
    pub(crate) fn target(&self) -> &Target {
        let (TlsAction::Enable { target, .. }
        | TlsAction::Renew { target, .. }
        | TlsAction::Status { target, .. }
        | TlsAction::Root(target)) = self;
        target
    }
}

pub(crate) fn run(session: &Session, action: &TlsAction) -> Result<()> {
    match action {
        TlsAction::Enable { force, yes, .. } => {
            tls::enable(session, *force, *yes)?;
            show_result(session)
        }
        TlsAction::Renew { authority: false, .. } => renew(session),
        TlsAction::Renew { yes, .. } => {
            root(session)?;
            output::confirm(
                "Clients that verify the members will fail until they have the new root certificate.",
                *yes,
            )?;
            tls::replace_authority(session, &certificates::new_authority()?)?;
            show_result(session)
        }
        TlsAction::Status { json, .. } => status(session, *json),
        TlsAction::Root(_) => root(session).map(|pem| say!("{}", pem.trim_end())),
    }
}

fn root(session: &Session) -> Result<String> {
    let pem = session
        .connection
        .value("SELECT pem FROM ha.status_tls WHERE kind = 'root'", &[])?;
    pem.ok_or_else(|| {
        Error::new(format!("node \"{}\" has no certificate authority", session.name))
            .hint("Make one with \"pg_ha tls enable\".")
    })
}

fn show_result(session: &Session) -> Result<()> {
    // That session has the connection strings of its beginning.
    let primary = session.move_to_group(&session.group)?.into_primary()?;
    status(&primary.with_current_members(), false)
}

fn renew(session: &Session) -> Result<()> {
    // On a witness this fails, with the reason.
    session.node(&session.name)?;
    let mut failures = Vec::new();
    for node in &session.nodes {
        let renewed = session.login.connect(node).and_then(|connection| {
            connection.execute("SELECT ha.tls_renew()", &[])?;
            connection.reload()
        });
        match renewed {
            Ok(()) => output::step(&format!("  {}: renewed", node.name)),
            Err(error) => failures.push(format!("{}: {}", node.name, error.message)),
        }
    }
    if failures.is_empty() {
        status(session, false)
    } else {
        Err(Error::new("could not renew the certificate of every member")
    .detail(failures.join("\n"))
    .hint("A member that is down renews its own when that is due. \"pg_ha tls enable\" makes the first."))
    }
}

fn status(session: &Session, json: bool) -> Result<()> {
    session.node(&session.name)?;
    let sql = "SELECT managed, file, issuer, names, valid_until, days_left FROM ha.status_tls WHERE kind = 'server'";
    let (has_root, mut rows) = (root(session).is_ok(), Vec::new());
    for node in &session.nodes {
        let found = session
            .login
            .connect(node)
            .and_then(|connection| connection.objects(sql, &[]));
        let mut row = match found.map(|rows| rows.into_iter().next()) {
            Ok(Some(row)) => row,
            Ok(None) => json!({"note": "ssl is off"}),
            Err(error) => json!({"note": error.message}),
        };
        row["node_name"] = node.name.as_str().into();
        let is_superseded = has_root && row["managed"] == false && node.dsn.get("sslrootcert").is_none();
        row["sslmode"] = match node.dsn.get("sslmode").unwrap_or("prefer") {
            "verify-ca" | "verify-full" if is_superseded => "require",
            mode => mode,
        }
        .into();
        if let Some(names) = row["names"].as_array().filter(|_| !json) {
            row["names"] = names
                .iter()
                .filter_map(Value::as_str)
                .collect::<Vec<_>>()
                .join(" ")
                .into();
        }
        rows.push(row);
    }
    let columns = [
        ("node_name", "Node"),
        ("sslmode", "Nodes connect with"),
        ("days_left", "Days left"),
        ("issuer", "Issuer"),
        ("names", "Names"),
        ("note", "Note"),
    ];
    output::print_rows(&rows, json, &columns, "");
    let file = session
        .connection
        .value("SELECT file FROM ha.status_tls WHERE kind = 'root'", &[])?;
    if let Some(file) = file.filter(|_| !json) {
        say!(
            "\nThe root certificate is {file} on {}; \"pg_ha tls root\" prints it.",
            session.name
        );
    }
    Ok(())
}
