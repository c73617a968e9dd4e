//! The address at which routers reach a member.

use pg_ha_model::conninfo::{Conninfo, Protection};
use pg_ha_router_api::topology::{ADDRESS_LISTS, Member, TLS_OPTIONS};

use crate::pg::root_certificate;

/// Gives a member the host, port and options of its DSN. It keeps its port if that names none.
pub(crate) fn set(member: &mut Member, dsn: &Conninfo) {
    // A DSN may list several addresses of one server.
    let first = |keyword: &str| dsn.get(keyword).and_then(|list| list.split(',').next());
    // Routers of other hosts get these options too, so they must not have the path of our root certificate.
    let completed = root_certificate::completed(dsn);
    // Towards a verified member, routers use whichever method their clients have.
    let binding = (completed.protection() == Protection::Bound).then_some("require");
    let options = TLS_OPTIONS
        .into_iter()
        .map(|(keyword, _)| match keyword {
            "sslmode" => (keyword, completed.get(keyword)),
            "channel_binding" => (keyword, binding),
            _ => (keyword, dsn.get(keyword)),
        })
        .chain([("hostaddr", first("hostaddr"))])
        .chain(
            ADDRESS_LISTS.map(|(keyword, name)| (name, dsn.get(keyword).filter(|list| list.contains(',')))),
        );
    member.host = first("host").or(first("hostaddr")).unwrap_or_default().to_owned();
    member.port = first("port")
        .and_then(|port| port.parse().ok())
        .unwrap_or(member.port);
    member.options = options
        .filter_map(|(keyword, value)| Some((keyword.to_owned(), value?.to_owned())))
        .collect();
}
