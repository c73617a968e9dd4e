//! What logins take from certificates: the hash for channel binding, and a client's names.

use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::x509::{X509NameEntryRef, X509Ref};
use pg_ha_router_api::login::Certificate;

/// The data of `tls-server-end-point` (RFC 5929). None if the certificate's signature names no hash function.
pub(super) fn binding(certificate: &X509Ref) -> Option<Vec<u8>> {
    let digest = match certificate
        .signature_algorithm()
        .object()
        .nid()
        .signature_algorithms()?
        .digest
    {
        Nid::MD5 | Nid::SHA1 => MessageDigest::sha256(),
        other => MessageDigest::from_nid(other)?,
    };
    Some(certificate.digest(digest).ok()?.to_vec())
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
