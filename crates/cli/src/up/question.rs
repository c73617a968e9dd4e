//! A founder's question whether a host is empty, and the reply. Both are signed with a slow hash of the superuser's password.
//!
//! | From | Line |
//! |---|---|
//! | host | The roll call's greeting |
//! | founder | [`OPENING`] |
//! | host | A nonce |
//! | founder | A signature over that nonce and the question; the question, with a nonce of its own |
//! | host | A signature over the founder's line and the reply; the reply. Without a right signature, nothing |

use std::num::NonZeroU32;

use data_encoding::HEXLOWER;
use ring::{hmac, pbkdf2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::decision::{Founder, Reply};
use crate::host::password;
use crate::setup::address::Address;
use crate::setup::roll_call::Dialog;

pub(super) const OPENING: &str = "pg_ha up 1";
const ITERATIONS: NonZeroU32 = NonZeroU32::MIN.saturating_add(99_999);

#[derive(Serialize, Deserialize)]
pub(super) struct Question {
    pub(super) founder: Founder,
    pub(super) list: Vec<String>,
    nonce: String,
}

/// The key for one host, so that no other can reply in its place.
pub(super) struct Key(hmac::Key);

impl Key {
    pub(super) fn new(password: &str, host: &Address) -> Key {
        let salt = format!("{OPENING} {host}");
        let mut bytes = [0; 32];
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        pbkdf2::derive(
            algorithm,
            ITERATIONS,
            salt.as_bytes(),
            password.as_bytes(),
            &mut bytes,
        );
        Key(hmac::Key::new(hmac::HMAC_SHA256, &bytes))
    }

    /// The line that answers the `previous` one.
    fn sign(&self, previous: &str, value: &impl Serialize) -> String {
        let text = serde_json::json!(value).to_string();
        let signature = hmac::sign(&self.0, format!("{previous}\n{text}").as_bytes());
        format!("{} {text}", HEXLOWER.encode(signature.as_ref()))
    }

    fn verify<T: DeserializeOwned>(&self, previous: &str, line: &str) -> Option<T> {
        let (signature, text) = line.split_once(' ')?;
        let signature = HEXLOWER.decode(signature.as_bytes()).ok()?;
        hmac::verify(&self.0, format!("{previous}\n{text}").as_bytes(), &signature).ok()?;
        serde_json::from_str(text).ok()
    }
}

/// Asks a host that has greeted. `None` if it gives no signed reply.
pub(super) fn ask(dialog: &mut Dialog, key: &Key, founder: &Founder, list: Vec<String>) -> Option<Reply> {
    dialog.write(OPENING).ok()?;
    let question = Question {
        founder: founder.clone(),
        list,
        nonce: password::generate().ok()?,
    };
    let line = key.sign(&dialog.read().ok()?, &question);
    dialog.write(&line).ok()?;
    key.verify(&line, &dialog.read().ok()?)
}

/// Replies to a founder that has said [`OPENING`].
pub(super) fn answer(
    dialog: &mut Dialog,
    key: &Key,
    reply: impl FnOnce(&Question) -> Option<Reply>,
) -> Option<()> {
    let nonce = password::generate().ok()?;
    dialog.write(&nonce).ok()?;
    let line = dialog.read().ok()?;
    let reply = reply(&key.verify(&nonce, &line)?)?;
    dialog.write(&key.sign(&line, &reply)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_counts_only_for_its_password_its_host_and_its_question() {
        let key = |password, host| Key::new(password, &Address::parse(host, 5432).unwrap());
        let own = key("one", "a");
        let line = own.sign("question", &Reply::Listening);
        assert_eq!(own.verify("question", &line), Some(Reply::Listening));
        assert_eq!(own.verify::<Reply>("earlier question", &line), None);
        let changed = line.replace("listening", "empty");
        assert_eq!(own.verify::<Reply>("question", &changed), None);
        for other in [key("two", "a"), key("one", "b")] {
            assert_eq!(other.verify::<Reply>("question", &line), None);
        }
    }
}
