//! The certificate authority: a root certificate and its key.

use data_encoding::HEXLOWER;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};

use crate::certificate::{ORGANIZATION, normalized};
use crate::{Certificate, DAY, Error};

/// Clients keep copies of the root, so it must outlast the cluster.
const ROOT_LIFETIME: Duration = Duration::days(30 * 365);
pub(crate) const MEMBER_LIFETIME: Duration = Duration::days(90);
/// The curve that every client supports.
const KEY_TYPE: &rcgen::SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
/// Every member is also reached from its own host.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate authority: the root certificate and its key. It has no `Debug`, so that the key cannot reach a log.
pub struct Authority {
    key: KeyPair,
    root_pem: String,
    root: Certificate,
}

/// Whether a certificate can have this name: an address, or a host name that may begin with `*.`.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let host = name.strip_prefix("*.").unwrap_or(name);
    name.parse::<std::net::IpAddr>().is_ok()
        || name.len() <= 253 && host.strip_suffix('.').unwrap_or(host).split('.').all(is_label)
}

/// The first PEM block with this label, from its first line to its last.
fn block<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    let (begin, end) = (
        format!("-----BEGIN {label}-----"),
        format!("-----END {label}-----"),
    );
    let rest = &text[text.find(&begin)?..];
    Some(&rest[..rest.find(&end)? + end.len()])
}

/// The first private key in a PEM file.
pub(crate) fn key_in(pem: &str) -> Option<KeyPair> {
    KeyPair::from_pem(block(pem, "PRIVATE KEY")?).ok()
}

impl Authority {
    pub fn generate(now: i64) -> Result<Authority, Error> {
        let key = KeyPair::generate_for(KEY_TYPE)?;
        let mut root = CertificateParams::default();
        // Clients that trust several clusters find a root by its name, so part of the random key goes there.
        let id: Vec<u8> = key.public_key_raw().iter().rev().take(6).copied().collect();
        let id = HEXLOWER.encode(&id);
        root.distinguished_name = DistinguishedName::new();
        root.distinguished_name
            .push(DnType::OrganizationName, ORGANIZATION);
        root.distinguished_name
            .push(DnType::CommonName, format!("cluster {id}"));
        root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        root.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Other hosts' clocks may be behind.
        root.not_before = OffsetDateTime::from_unix_timestamp(now - DAY)?;
        root.not_after = OffsetDateTime::from_unix_timestamp(now + ROOT_LIFETIME.whole_seconds())?;
        let root_pem = root.self_signed(&key)?.pem();
        Authority::parse(&format!("{root_pem}{}", key.serialize_pem()))
    }

    /// Reads the result of [`Authority::to_pem`].
    pub fn parse(pem: &str) -> Result<Authority, Error> {
        let root_pem = format!("{}\n", block(pem, "CERTIFICATE").ok_or(Error::NoCertificate)?);
        let root = Certificate::parse(root_pem.as_bytes())?;
        let key = key_in(pem).ok_or(Error::NoKey)?;
        if !root.is_authority() || !root.has_key(key.public_key_raw()) || !root.is_signed_by(&root) {
            return Err(Error::NoAuthority);
        }
        Ok(Authority { key, root_pem, root })
    }

    /// The root certificate and the key.
    #[must_use]
    pub fn to_pem(&self) -> String {
        format!("{}{}", self.root_pem, self.key.serialize_pem())
    }

    #[must_use]
    pub fn root(&self) -> &Certificate {
        &self.root
    }

    #[must_use]
    pub fn root_pem(&self) -> &str {
        &self.root_pem
    }

    /// A server certificate with its new key, in PEM format. It is for loopback and for those of `names` that are valid.
    pub fn issue(&self, names: &[String], now: i64) -> Result<String, Error> {
        let mut listed: Vec<String> = Vec::new();
        for name in names.iter().map(String::as_str).chain(LOOPBACK).map(normalized) {
            if is_valid_name(&name) && !listed.contains(&name) {
                listed.push(name);
            }
        }
        // libpq before 15 finds an address only here. A common name has at most 64 characters.
        let common = listed.iter().find(|name| name.len() <= 64).cloned();
        let mut server = CertificateParams::new(listed)?;
        server.distinguished_name = DistinguishedName::new();
        server
            .distinguished_name
            .push(DnType::CommonName, common.unwrap_or_default());
        server.is_ca = IsCa::ExplicitNoCa;
        server.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        server.use_authority_key_identifier_extension = true;
        // Not `now`: if this host's clock is ahead, the others would refuse the certificate until they got there.
        server.not_before = OffsetDateTime::from_unix_timestamp(self.root.not_before)?;
        server.not_after = OffsetDateTime::from_unix_timestamp(now + MEMBER_LIFETIME.whole_seconds())?;
        let key = KeyPair::generate_for(KEY_TYPE)?;
        let issuer = Issuer::from_ca_cert_pem(&self.root_pem, &self.key)?;
        Ok(format!(
            "{}{}",
            server.signed_by(&key, &issuer)?.pem(),
            key.serialize_pem()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000;

    #[test]
    fn a_certificate_has_each_valid_name_once() {
        let (authority, other) = (
            Authority::generate(NOW).unwrap(),
            Authority::generate(NOW).unwrap(),
        );
        let names = [
            "DB1.example.com",
            "/tmp",
            "fd00:0::1",
            "é",
            "",
            "*.a",
            "db1.example.com",
            "::1",
        ];
        let pem = authority.issue(&names.map(str::to_owned), NOW).unwrap();
        let issued = Certificate::parse(pem.as_bytes()).unwrap();
        assert_eq!(
            issued.names,
            [
                "db1.example.com",
                "fd00::1",
                "*.a",
                "::1",
                "localhost",
                "127.0.0.1"
            ]
        );
        assert!(issued.has_name("Db1.Example.Com") && issued.has_name("fd00:0:0::1") && issued.is_from_pg_ha);
        assert!(issued.is_signed_by(authority.root()) && !issued.is_signed_by(other.root()));
        assert_eq!((issued.not_before, issued.not_after), (NOW - DAY, NOW + 90 * DAY));
    }

    #[test]
    fn only_a_root_with_its_own_key_is_an_authority() {
        let (authority, other) = (
            Authority::generate(NOW).unwrap(),
            Authority::generate(NOW).unwrap(),
        );
        let parse = |pem: &str| Authority::parse(pem).map(|read| read.to_pem());
        assert_eq!(parse(&authority.to_pem()).unwrap(), authority.to_pem());
        assert!(matches!(parse(authority.root_pem()), Err(Error::NoKey)));
        assert!(matches!(parse(""), Err(Error::NoCertificate)));
        let mixed = format!("{}{}", authority.root_pem(), other.key.serialize_pem());
        assert!(matches!(parse(&mixed), Err(Error::NoAuthority)));
        assert!(matches!(
            parse(&authority.issue(&[], NOW).unwrap()),
            Err(Error::NoAuthority)
        ));
    }

    #[test]
    fn a_damaged_authority_is_refused_or_still_issues_valid_certificates() {
        let authority = Authority::generate(NOW).unwrap();
        let pem = authority.to_pem();
        for at in 0..pem.len() {
            for damaged in [pem[..at].to_owned(), format!("{}A{}", &pem[..at], &pem[at + 1..])] {
                if let Ok(read) = Authority::parse(&damaged) {
                    let issued = Certificate::parse(read.issue(&[], NOW).unwrap().as_bytes()).unwrap();
                    assert!(issued.is_signed_by(authority.root()), "byte {at}");
                }
            }
        }
    }
}
