//! TLS for clients, with the server's own certificate and settings.

use std::path::Path;
use std::process::Command;

use openssl::error::ErrorStack;
use openssl::pkey::{PKey, Private};
use openssl::ssl::{
    AlpnError, SslContext, SslContextBuilder, SslFiletype, SslMethod, SslMode, SslOptions, SslRef,
    SslSessionCacheMode, SslVerifyMode, SslVersion,
};
use openssl::x509::X509Name;
use openssl::x509::store::X509Lookup;
use openssl::x509::verify::X509VerifyFlags;
use pg_ha_router_api::config::TlsConfig;

/// A list for ALPN with the name of PostgreSQL's protocol, behind its length.
pub(crate) const PROTOCOLS: &[u8] = b"\x0apostgresql";

/// A context like the server's. With a `ca_file` it requests a client certificate, but does not require one.
pub(crate) fn server_context(config: &TlsConfig) -> Result<SslContext, String> {
    server_builder(config).map(SslContextBuilder::build)
}

/// The same for PostgreSQL's clients, which may name their protocol.
pub(crate) fn proxy_context(config: &TlsConfig) -> Result<SslContext, String> {
    let mut builder = server_builder(config)?;
    builder.set_alpn_select_callback(|_, offered| {
        openssl::ssl::select_next_proto(PROTOCOLS, offered).ok_or(AlpnError::NOACK)
    });
    Ok(builder.build())
}

/// Whether both sides have named PostgreSQL's protocol. A peer that begins with TLS might speak HTTP otherwise.
pub(crate) fn speaks_postgresql(tls: &SslRef) -> bool {
    tls.selected_alpn_protocol() == PROTOCOLS.get(1..)
}

fn server_builder(config: &TlsConfig) -> Result<SslContextBuilder, String> {
    let failed = |what: String| move |error: ErrorStack| format!("could not {what}: {}", reason(&error));
    let mut builder = new_builder(config).map_err(failed("apply the TLS settings".to_owned()))?;
    builder
        .set_certificate_chain_file(&config.cert_file)
        .map_err(failed(format!("load certificate file \"{}\"", config.cert_file)))?;
    let key = private_key(config)?;
    builder
        .set_private_key(&key)
        .and_then(|()| builder.check_private_key())
        .map_err(failed(format!("use private key file \"{}\"", config.key_file)))?;
    if !config.ca_file.is_empty() {
        verify_clients(&mut builder, config).map_err(failed(format!(
            "load \"{}\" or its revocation lists",
            config.ca_file
        )))?;
    }
    Ok(builder)
}

fn reason(error: &ErrorStack) -> &'static str {
    let mut reasons = error.errors().iter().filter_map(openssl::error::Error::reason);
    reasons.next().unwrap_or("unknown OpenSSL error")
}

fn new_builder(config: &TlsConfig) -> Result<SslContextBuilder, ErrorStack> {
    let mut builder = SslContext::builder(SslMethod::tls_server())?;
    builder.set_options(
        SslOptions::NO_TICKET
            | SslOptions::NO_COMPRESSION
            | SslOptions::NO_RENEGOTIATION
            | SslOptions::CIPHER_SERVER_PREFERENCE,
    );
    builder.set_mode(
        SslMode::ACCEPT_MOVING_WRITE_BUFFER | SslMode::ENABLE_PARTIAL_WRITE | SslMode::RELEASE_BUFFERS,
    );
    builder.set_session_cache_mode(SslSessionCacheMode::OFF);
    // One read for each record instead of two.
    builder.set_read_ahead(true);
    builder.set_num_tickets(0)?;
    builder.set_min_proto_version(version(&config.min_protocol_version))?;
    builder.set_max_proto_version(version(&config.max_protocol_version))?;
    if !config.ciphers.is_empty() {
        builder.set_cipher_list(&config.ciphers)?;
    }
    Ok(builder)
}

/// A value of `ssl_min_protocol_version` or `ssl_max_protocol_version`.
pub(crate) fn version(name: &str) -> Option<SslVersion> {
    match &*name.to_ascii_lowercase() {
        "tlsv1" => Some(SslVersion::TLS1),
        "tlsv1.1" => Some(SslVersion::TLS1_1),
        "tlsv1.2" => Some(SslVersion::TLS1_2),
        "tlsv1.3" => Some(SslVersion::TLS1_3),
        _ => None,
    }
}

fn private_key(config: &TlsConfig) -> Result<PKey<Private>, String> {
    let failed = |why: String| format!("could not load private key file \"{}\": {why}", config.key_file);
    let pem = std::fs::read(&config.key_file).map_err(|error| failed(error.to_string()))?;
    // Only an encrypted key calls back. An empty passphrase fails, where OpenSSL's default would prompt.
    PKey::private_key_from_pem_callback(&pem, |buffer| {
        let passphrase = passphrase(&config.passphrase_command).unwrap_or_default();
        let length = passphrase.len().min(buffer.len());
        buffer[..length].copy_from_slice(&passphrase[..length]);
        Ok(length)
    })
    .map_err(|error| failed(reason(&error).to_owned()))
}

/// Runs `ssl_passphrase_command`.
fn passphrase(command: &str) -> Option<Vec<u8>> {
    let parts: Vec<String> = command
        .split("%%")
        .map(|part| part.replace("%p", "Enter PEM pass phrase:"))
        .collect();
    let output = Command::new("/bin/sh")
        .arg("-c")
        .arg(parts.join("%"))
        .output()
        .ok()?;
    let line = output.stdout.split(|byte| matches!(byte, b'\n' | b'\r')).next()?;
    output.status.success().then(|| line.to_vec())
}

fn verify_clients(builder: &mut SslContextBuilder, config: &TlsConfig) -> Result<(), ErrorStack> {
    builder.set_ca_file(&config.ca_file)?;
    builder.set_client_ca_list(X509Name::load_client_ca_file(&config.ca_file)?);
    builder.set_verify(SslVerifyMode::PEER);
    let store = builder.cert_store_mut();
    if !config.crl_file.is_empty() {
        let lookup = store.add_lookup(X509Lookup::file())?;
        lookup.load_crl_file(Path::new(&config.crl_file), SslFiletype::PEM)?;
    }
    if !config.crl_dir.is_empty() {
        let lookup = store.add_lookup(X509Lookup::hash_dir())?;
        lookup.add_dir(&config.crl_dir, SslFiletype::PEM)?;
    }
    if !(config.crl_file.is_empty() && config.crl_dir.is_empty()) {
        store.set_flags(X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL)?;
    }
    Ok(())
}
