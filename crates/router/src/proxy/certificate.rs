//! What logins take from certificates: the hash for channel binding, and the names of a server or a client.

use std::net::IpAddr;

use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::x509::{X509NameEntryRef, X509Ref};
use pg_ha_router_api::login::Certificate;

use crate::system;

/// The data of `tls-server-end-point` (RFC 5929). None if the certificate's signature names no hash function.
pub(super) fn binding(certificate: &X509Ref) -> Option<Vec<u8>> {
    let digest = match system::signature_digest(certificate)? {
        Nid::MD5 | Nid::SHA1 => MessageDigest::sha256(),
        other => MessageDigest::from_nid(other)?,
    };
    Some(certificate.digest(digest).ok()?.to_vec())
}

/// Whether a server's certificate is for this host, by libpq's rules. OpenSSL's differ for wildcards, and take no address
/// from a name.
pub(super) fn names_host(certificate: &X509Ref, host: &str) -> bool {
    let address = host.parse().ok().map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let mut has_hosts_kind = false;
    for name in certificate.subject_alt_names().iter().flatten() {
        if name.dnsname().is_some_and(|name| covers(name.as_bytes(), host))
            || address.is_some() && name.ipaddress() == address.as_deref()
        {
            return true;
        }
        has_hosts_kind |= match address {
            Some(_) => name.ipaddress().is_some(),
            None => name.dnsname().is_some(),
        };
    }
    let common_name = certificate.subject_name().entries_by_nid(Nid::COMMONNAME).next();
    !has_hosts_kind && common_name.is_some_and(|entry| covers(entry.data().as_slice(), host))
}

/// A name that begins with `*.` stands for any one label there.
fn covers(name: &[u8], host: &str) -> bool {
    let wildcard = name.strip_prefix(b"*.").filter(|domain| !domain.is_empty());
    let by_wildcard = wildcard
        .zip(host.split_once('.'))
        .is_some_and(|(domain, (label, rest))| {
            !label.is_empty() && domain.eq_ignore_ascii_case(rest.as_bytes())
        });
    by_wildcard || name.eq_ignore_ascii_case(host.as_bytes())
}

/// A client's names, as the server would compare them. A name that cannot be written is empty and matches nothing.
pub(super) fn subject(certificate: &X509Ref) -> Certificate {
    let name = certificate.subject_name();
    let common_name = name.entries_by_nid(Nid::COMMONNAME).next();
    let mut parts: Vec<String> = name
        .entries()
        .map(attribute)
        .collect::<Option<_>>()
        .unwrap_or_default();
    parts.reverse();
    Certificate {
        common_name: common_name
            .map(|entry| entry.data().as_slice().to_vec())
            .unwrap_or_default(),
        distinguished_name: parts.join(",").into_bytes(),
    }
}

/// One attribute in the form of RFC 2253.
fn attribute(entry: &X509NameEntryRef) -> Option<String> {
    let value = str::from_utf8(entry.data().as_slice())
        .ok()
        .filter(|value| !value.contains('\0'))?;
    let mut text = format!("{}=", entry.object().nid().short_name().ok()?);
    for (index, byte) in value.bytes().enumerate() {
        let is_special = b",+\"\\<>;".contains(&byte)
            || (index == 0 && matches!(byte, b' ' | b'#'))
            || (index + 1 == value.len() && byte == b' ');
        match byte {
            _ if is_special => text.extend(['\\', char::from(byte)]),
            b' '..=b'~' => text.push(char::from(byte)),
            _ => text.push_str(&format!("\\{byte:02X}")),
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_one_whole_label() {
        for (name, host, is_covered) in [
            ("DB1.example.com", "db1.EXAMPLE.com", true),
            ("*.example.com", "db_1.example.com", true),
            ("*.internal", "db1.internal", true),
            ("*.example.com", "a.db1.example.com", false),
            ("*.example.com", "example.com", false),
            ("*.example.com", ".example.com", false),
            ("db*.example.com", "db1.example.com", false),
            ("*.", "db1.", false),
            ("db1\0.example.com", "db1", false),
        ] {
            assert_eq!(covers(name.as_bytes(), host), is_covered, "{name:?} {host}");
        }
    }
}
