//! A certificate, as far as pg_ha looks at one.

use std::net::IpAddr;

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer;

use crate::Error;

/// The organization in the name of every authority that pg_ha makes.
pub(crate) const ORGANIZATION: &str = "pg_ha";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The host names and addresses that it is valid for.
    pub names: Vec<String>,
    pub not_before: i64,
    pub not_after: i64,
    /// Whether an authority of pg_ha has issued it, of this cluster or another.
    pub is_from_pg_ha: bool,
    der: Vec<u8>,
}

impl Certificate {
    /// Reads the first certificate in the text of a PEM file, which may have keys too.
    pub fn parse(pem: &[u8]) -> Result<Certificate, Error> {
        let mut blocks = Pem::iter_from_buffer(pem).map_while(Result::ok);
        let block = blocks.find(|block| block.label == "CERTIFICATE");
        let der = block.ok_or(Error::NoCertificate)?.contents;
        let parsed = decode(&der).ok_or(Error::NoCertificate)?;
        let alternatives = parsed.subject_alternative_name().ok().flatten();
        let names = alternatives.iter().flat_map(|names| &names.value.general_names);
        Ok(Certificate {
            issuer: parsed.issuer().to_string(),
            names: names.filter_map(name).collect(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            is_from_pg_ha: parsed
                .issuer()
                .iter_organization()
                .any(|name| name.as_str() == Ok(ORGANIZATION)),
            der: der.clone(),
        })
    }

    /// Whether it lists this host name or address.
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        self.names.contains(&normalized(name))
    }

    /// Whether the key of `root` has signed it.
    #[must_use]
    pub fn is_signed_by(&self, root: &Certificate) -> bool {
        let both = decode(&self.der).zip(decode(&root.der));
        both.is_some_and(|(own, root)| own.verify_signature(Some(root.public_key())).is_ok())
    }

    /// Whether it may sign others.
    pub(crate) fn is_authority(&self) -> bool {
        decode(&self.der).is_some_and(|own| own.is_ca())
    }

    pub(crate) fn has_key(&self, public_key: &[u8]) -> bool {
        decode(&self.der).is_some_and(|own| own.public_key().subject_public_key.as_ref() == public_key)
    }
}

fn decode(der: &[u8]) -> Option<X509Certificate<'_>> {
    Some(X509Certificate::from_der(der).ok()?.1)
}

/// The one spelling of a host name or address.
pub(crate) fn normalized(name: &str) -> String {
    name.parse::<IpAddr>()
        .map_or_else(|_| name.to_ascii_lowercase(), |address| address.to_string())
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(normalized(name)),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    }
}
