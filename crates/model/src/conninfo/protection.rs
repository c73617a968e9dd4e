//! Protection: what keeps a connection's password from an impostor at its server's address.

use core::net::IpAddr;

use super::Conninfo;

/// The option by which the owner accepts any method of an unverified server.
pub const WAIVER: (&str, &str) = ("channel_binding", "disable");
/// The options with which libpq answers nothing but SCRAM with channel binding.
pub const BINDING: [(&str, &str); 2] = [("sslmode", "require"), ("channel_binding", "require")];

/// The first of these that holds for a connection string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protection {
    /// The connection stays on its host.
    Local,
    /// The server proves its identity before the login, by a certificate or by Kerberos.
    Verified,
    /// The login must be SCRAM with channel binding.
    Bound,
    /// The owner has turned channel binding or TLS off.
    Waived,
    /// Any server gets the password by asking for it. `sslmode=require` does not change that.
    Missing,
}

impl Protection {
    /// The protection of a connection with these libpq options.
    pub fn of<'a>(option: impl Fn(&str) -> Option<&'a str>) -> Protection {
        let has = |keyword, value| option(keyword) == Some(value);
        if is_local(option("host"), option("hostaddr")) {
            Protection::Local
        } else if has("sslmode", "verify-full") || has("sslmode", "verify-ca") || has("gssencmode", "require")
        {
            Protection::Verified
        } else if has("channel_binding", "require") {
            Protection::Bound
        } else if has("channel_binding", "disable") || has("sslmode", "disable") {
            Protection::Waived
        } else {
            Protection::Missing
        }
    }

    /// Whether any server at the address would get the password.
    pub fn is_open(self) -> bool {
        matches!(self, Protection::Waived | Protection::Missing)
    }
}

/// Whether all entries of libpq's two lists are sockets or loopback. An address outranks its host, and no host is a socket.
fn is_local(hosts: Option<&str>, addresses: Option<&str>) -> bool {
    let hosts = Vec::from_iter(hosts.unwrap_or_default().split(','));
    let addresses = Vec::from_iter(addresses.unwrap_or_default().split(','));
    (0..hosts.len().max(addresses.len())).all(|index| {
        let address = addresses.get(index).filter(|address| !address.is_empty());
        let target = address.or(hosts.get(index)).copied().unwrap_or_default();
        target.is_empty()
            || target.starts_with(['/', '@'])
            || target == "localhost"
            || target.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    })
}

impl Conninfo {
    /// By these settings alone, without libpq's environment and service file.
    pub fn protection(&self) -> Protection {
        Protection::of(|keyword| self.get(keyword))
    }

    /// Whether `sslmode` has libpq check the server's certificate.
    pub fn verifies(&self) -> bool {
        self.get("sslmode").is_some_and(|mode| mode.starts_with("verify"))
    }

    /// Accepts any certificate. Channel binding then protects the password, unless there is none or the owner has waived it.
    pub fn stop_verifying(&mut self) {
        self.put("sslmode".to_owned(), "require".to_owned());
        let has_password = self.get("password").or(self.get("passfile")).is_some();
        if has_password && self.get(WAIVER.0) != Some(WAIVER.1) {
            self.put("channel_binding".to_owned(), "require".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Protection::{Bound, Local, Missing, Verified, Waived};
    use super::*;

    #[test]
    fn only_verification_and_binding_protect_a_password_that_leaves_the_host() {
        for (dsn, protection) in [
            ("dbname=shop", Local),
            ("host=/run/postgresql,localhost,::1,127.0.0.2", Local),
            ("host=db1 hostaddr=127.0.0.1", Local),
            ("host=localhost hostaddr=10.0.0.1", Missing),
            ("hostaddr=127.0.0.1,10.0.0.1", Missing),
            ("host=localhost,db1 hostaddr=127.0.0.1,", Missing),
            ("host=localhost.example.com", Missing),
            ("host=db1 sslmode=require sslrootcert=root.crt", Missing),
            ("host=db1 channel_binding=prefer", Missing),
            ("host=db1 sslmode=verify-ca channel_binding=disable", Verified),
            ("host=db1 gssencmode=require", Verified),
            ("postgres://db1?channel_binding=require", Bound),
            ("host=db1 sslmode=require channel_binding=disable", Waived),
            ("host=db1 sslmode=disable", Waived),
        ] {
            assert_eq!(Conninfo::parse(dsn).unwrap().protection(), protection, "{dsn}");
        }
    }

    #[test]
    fn binding_takes_the_place_of_verification() {
        for (options, protection) in [
            ("password=x", Bound),
            ("password=x channel_binding=prefer", Bound),
            ("password=x channel_binding=disable", Waived),
            ("sslcert=node.crt", Missing),
        ] {
            let mut dsn = Conninfo::parse(&format!("host=db1 sslmode=verify-full {options}")).unwrap();
            dsn.stop_verifying();
            assert_eq!(dsn.protection(), protection, "{options}");
        }
    }
}
