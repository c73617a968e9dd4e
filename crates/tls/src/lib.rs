//! The cluster's certificate authority, and its members' certificates.
//!
//! Every member has the authority's key and issues its own certificate. So the authority survives the loss of any
//! member, and a renewal needs no other server. Times are Unix times in seconds, which the caller passes in.
#![forbid(unsafe_code)]

mod authority;
mod certificate;
mod files;

pub use authority::{Authority, is_valid_name};
pub use certificate::Certificate;
pub use files::{
    Files, KEY_NAME, ROOT_FILE, Renewal, SERVER_FILE, is_managed_key, key_directories, key_directory_of,
};

/// The seconds of a day.
pub const DAY: i64 = 86_400;

/// No message quotes the input, which may be a key.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("no certificate in PEM format was found")]
    NoCertificate,
    #[error("no private key in PEM format was found")]
    NoKey,
    #[error("the certificate is not that of an authority with this key")]
    NoAuthority,
    #[error("file \"{path}\" is damaged: {reason}")]
    Damaged { path: String, reason: Box<Error> },
    #[error("could not make a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    #[error("the clock is out of range")]
    Time(#[from] time::error::ComponentRange),
}
