//! TLS towards a server. The options of a member's connection string mean here what they mean to libpq.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use openssl::ssl::{
    Ssl, SslContext, SslContextBuilder, SslFiletype, SslMethod, SslMode, SslRef, SslVerifyMode, SslVersion,
};
use openssl::x509::store::X509Lookup;
use openssl::x509::verify::X509VerifyFlags;
use pg_ha_router_api::config::Config;
use pg_ha_router_api::topology::Member;

use super::certificate;
use crate::tls;

/// The value of `sslrootcert` for the system's authorities.
const SYSTEM: &str = "system";

/// How to encrypt a connection to one server. The default is for the router's own, which is not verified.
#[derive(Clone, Default)]
pub(super) struct ServerTls {
    host: String,
    options: BTreeMap<String, String>,
    /// A member's libpq resolves relative paths in its data directory.
    directory: PathBuf,
    /// The directory of libpq's default files.
    defaults: Option<PathBuf>,
}

impl ServerTls {
    pub(super) fn of(member: &Member, config: &Config) -> ServerTls {
        let mut tls = ServerTls {
            host: member.host.clone(),
            options: member.options.clone(),
            directory: PathBuf::from(&config.data_directory),
            defaults: std::env::home_dir().map(|home| home.join(".postgresql")),
        };
        if let Some(root) = &config.root_certificate
            && tls.must_verify()
            && tls.option("sslrootcert").is_none()
        {
            tls.options.insert("sslrootcert".to_owned(), root.clone());
        }
        tls
    }

    fn option(&self, keyword: &str) -> Option<&str> {
        let value = self.options.get(keyword).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    fn path(&self, keyword: &str) -> Option<PathBuf> {
        self.option(keyword).map(|path| self.directory.join(path))
    }

    fn default_file(&self, name: &str) -> Option<PathBuf> {
        self.defaults.as_ref().map(|directory| directory.join(name))
    }

    fn must_verify(&self) -> bool {
        self.option("sslmode")
            .is_some_and(|mode| mode.starts_with("verify"))
    }

    /// Whether the handshake begins without an SSLRequest.
    pub(super) fn is_direct(&self) -> bool {
        self.option("sslnegotiation") == Some("direct")
    }

    /// The client's side of a handshake that has yet to begin.
    pub(super) fn begin(&self) -> io::Result<Ssl> {
        let mut context = SslContext::builder(SslMethod::tls_client())?;
        context.set_mode(SslMode::ACCEPT_MOVING_WRITE_BUFFER | SslMode::ENABLE_PARTIAL_WRITE);
        let version = |keyword| self.option(keyword).and_then(tls::version);
        context.set_min_proto_version(version("ssl_min_protocol_version").or(Some(SslVersion::TLS1_2)))?;
        context.set_max_proto_version(version("ssl_max_protocol_version"))?;
        context.set_alpn_protos(tls::PROTOCOLS)?;
        self.load_roots(&mut context)?;
        let mut ssl = Ssl::new(&context.build())?;
        let is_address = self.host.contains(':') || self.host.chars().all(|c| c.is_ascii_digit() || c == '.');
        if !is_address && self.option("sslsni").is_none_or(|value| value.starts_with('1')) {
            ssl.set_hostname(&self.host)?;
        }
        ssl.set_connect_state();
        Ok(ssl)
    }

    /// A root certificate that exists is used in every `sslmode`.
    fn load_roots(&self, context: &mut SslContextBuilder) -> io::Result<()> {
        let file = self.path("sslrootcert").or_else(|| self.default_file("root.crt"));
        match file {
            _ if self.option("sslrootcert") == Some(SYSTEM) => context.set_default_verify_paths()?,
            Some(file) if file.exists() => {
                context.set_ca_file(file)?;
                self.load_revocations(context)?;
            }
            _ if !self.must_verify() => return Ok(()),
            file => {
                let file = file.unwrap_or_default();
                let message = format!("root certificate file \"{}\" does not exist", file.display());
                return Err(io::Error::other(message));
            }
        }
        context.set_verify(SslVerifyMode::PEER);
        Ok(())
    }

    /// A list that does not exist is ignored.
    fn load_revocations(&self, context: &mut SslContextBuilder) -> io::Result<()> {
        let directory = self.path("sslcrldir");
        let default = self.default_file("root.crl").filter(|_| directory.is_none());
        let file = self.path("sslcrl").or(default).filter(|file| file.exists());
        let store = context.cert_store_mut();
        if let Some(file) = &file {
            let lookup = store.add_lookup(X509Lookup::file())?;
            lookup.load_crl_file(file, SslFiletype::PEM)?;
        }
        if let Some(directory) = directory.as_deref().and_then(Path::to_str) {
            let lookup = store.add_lookup(X509Lookup::hash_dir())?;
            lookup.add_dir(directory, SslFiletype::PEM)?;
        }
        if file.is_some() || directory.is_some() {
            store.set_flags(X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL)?;
        }
        Ok(())
    }

    /// After the handshake: whether the server's certificate has the name that it must have.
    pub(super) fn accepts_name(&self, ssl: &SslRef) -> bool {
        let needs_name =
            self.option("sslmode") == Some("verify-full") || self.option("sslrootcert") == Some(SYSTEM);
        let certificate = ssl.peer_certificate();
        !needs_name || certificate.is_some_and(|it| certificate::names_host(&it, &self.host))
    }
}
