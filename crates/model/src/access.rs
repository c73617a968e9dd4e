//! Access: what the command and the doctor must read alike in `pg_hba.conf`.

use core::net::IpAddr;

/// The comment that ends each of pg_ha's lines.
pub const MARK: &str = "# pg_ha";
/// The role by which nodes log in to each other.
pub const LINK_ROLE: &str = "ha_link";
/// The file that only a container's data directory has.
pub const CONTAINER_FILE: &str = "pg_ha_run.conf";
/// The line before the owner's rules in a container's file.
pub const RULES_BEGIN: &str = "# The rules of PG_HA_HBA, which are replaced at every start.";
/// The line after them.
pub const RULES_END: &str = "# The end of PG_HA_HBA.";

/// The doctor's check of [`UNBOUND_METHODS`]. It has advice even if it passes.
pub const BINDING_CHECK: &str = "router: channel binding";

/// A superuser's query for the methods that other hosts' clients use, and that cannot have channel binding.
pub const UNBOUND_METHODS: &str = "\
    SELECT DISTINCT auth_method FROM pg_catalog.pg_hba_file_rules \
     WHERE type <> 'local' AND address !~ '^(127\\.|::1$|localhost$)' \
       AND (auth_method IN ('password', 'ldap', 'radius', 'pam') OR auth_method = 'md5' \
            AND EXISTS (SELECT FROM pg_catalog.pg_authid WHERE rolcanlogin AND rolpassword LIKE 'md5%')) \
     ORDER BY 1";

/// One of pg_ha's own lines that has the type `host`, and so admits connections with and without TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostLine<'a> {
    /// From 1.
    pub number: usize,
    /// Without its newline.
    pub text: &'a str,
    /// It is for [`LINK_ROLE`].
    pub is_link: bool,
    /// It admits only this host.
    pub is_loopback: bool,
}

/// The line by which a container's founder admits a network to all databases. It has no mark.
pub fn founder_line(kind: &str, network: &str) -> String {
    format!("{kind}  all  all  {network}  scram-sha-256")
}

/// Finds those lines in a file's text.
pub fn host_lines(text: &str, is_container: bool) -> Vec<HostLine<'_>> {
    let mut found = Vec::new();
    let mut is_owners = false;
    for (number, line) in (1..).zip(text.split('\n')) {
        is_owners = line == RULES_BEGIN || is_owners && line != RULES_END;
        // Quoted names and lists may have spaces.
        let plain = Vec::from_iter(line.split('"').step_by(2)).join("name");
        let plain = plain.replace(", ", ",");
        let ["host", _, role, address, rest @ ..] = &Vec::from_iter(plain.split_whitespace())[..] else {
            continue;
        };
        let is_own = line.trim_end().ends_with(MARK) || is_container && line == founder_line("host", address);
        if is_own && !is_owners && !rest.contains(&"reject") {
            found.push(HostLine {
                number,
                text: line,
                is_link: *role == LINK_ROLE,
                is_loopback: is_loopback(address),
            });
        }
    }
    found
}

/// Whether a rule's address stands for loopback alone.
pub fn is_loopback(address: &str) -> bool {
    let (base, prefix) = address.split_once('/').unwrap_or((address, "128"));
    let least = if base.contains(':') { 128 } else { 8 };
    address == "localhost"
        || base.parse().is_ok_and(|base: IpAddr| base.is_loopback())
            && prefix.parse().is_ok_and(|prefix: u8| prefix >= least)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_lines_of_type_host_are_found() {
        let text = format!(
            "host  \"a b\",replication  ha_link  ::1/128  scram-sha-256  # pg_ha\n\
             host \"ha_link ::1\", postgres all 127.0.0.0/1 ldap ldapprefix=\"reject \" # pg_ha\r\n\
             host  shop  all  127.0.0.0/8  md5  # pg_ha\n\
             host  shop  all  10.0.0.0 255.0.0.0  reject  # pg_ha\n\
             hostssl  shop  all  10.0.0.0/8  md5  # pg_ha\n\
             hostnossl  shop  all  10.0.0.0/8  md5  # pg_ha\n\
             host  shop  all  10.0.0.0/8  md5\n\
             # host  shop  all  10.0.0.0/8  md5  # pg_ha\n\
             {RULES_BEGIN}\n{0}\n{RULES_END}\n{0}",
            founder_line("host", "::/0")
        );
        let found = |is_container| {
            let lines = host_lines(&text, is_container).into_iter();
            Vec::from_iter(lines.map(|line| (line.number, line.is_link, line.is_loopback)))
        };
        let marked = [(1, true, true), (2, false, false), (3, false, true)];
        assert_eq!(found(false), marked);
        assert_eq!(found(true), [&marked[..], &[(12, false, false)]].concat());
    }
}
