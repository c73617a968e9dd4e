//! HAProxy in front of the groups' primaries, with the health check of the guide.

use std::collections::BTreeSet;

use anyhow::Result;
use postgres::{Client, NoTls};

use super::clients::Clients;
use crate::faults::in_namespace;
use crate::harness::cluster::Cluster;
use crate::harness::haproxy::Haproxy;
use crate::harness::sql::{self, Session};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

pub(super) struct Balancer {
    namespace: String,
    dsn: String,
    _process: Haproxy,
}

impl Balancer {
    pub(super) fn start(stage: &Stage, cluster: &Cluster) -> Result<Balancer> {
        let namespace = cluster.network()?.add_clients()?;
        let mut section = "listen current\n bind 127.0.0.1:5000\n balance roundrobin\n option httpchk HEAD /current\n http-check expect status 200\n \
                           default-server inter 1s fall 2 rise 2 on-marked-down shutdown-sessions\n".to_owned();
        for node in &cluster.nodes {
            section += &format!(
                " server {} {}:{} check port {}\n",
                node.name,
                node.address,
                node.port,
                node.http_port()
            );
        }
        Ok(Balancer {
            _process: Haproxy::start(stage, &cluster.node(1)?.directory, Some(namespace), &section)?,
            namespace: namespace.to_owned(),
            dsn: format!(
                "host=127.0.0.1 port=5000 user=postgres dbname={}",
                cluster.database
            ),
        })
    }

    fn connect(&self) -> Result<Session> {
        in_namespace(&self.namespace, || {
            Ok(Session::of(Client::connect(&self.dsn, NoTls)?, "HAProxy"))
        })
    }

    /// Reads on a new connection. HAProxy closes it if it marks that server down meanwhile.
    pub(super) fn read(&self, clients: &Clients) -> Result<()> {
        let outcome = self
            .connect()
            .and_then(|mut session| clients.read_once(&mut session));
        outcome.or_else(|error| {
            let is_closed = error.chain().any(|cause| cause.is::<postgres::Error>())
                && sql::server_error(&error).is_none();
            if is_closed { Ok(()) } else { Err(error) }
        })
    }

    /// Waits until it leads to the primaries of these groups, and to no other server.
    pub(super) fn wait_for(&self, groups: &[usize]) -> Result<()> {
        let wanted = BTreeSet::from_iter(groups.iter().map(|group| format!("n{group}")));
        wait::until(&format!("HAProxy leads to {wanted:?} only"), TIMEOUT, || {
            let reached = (0..9).map(|_| self.connect()?.text("SHOW ha.node_name"));
            let reached = reached.collect::<Result<BTreeSet<_>>>()?;
            Ok(Probe::when(reached == wanted, format!("{reached:?}")))
        })
    }
}
