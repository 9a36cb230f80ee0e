//! Master keys: their text, and the wrapping of data keys.

use crate::{
    DataKey, DataKeyId, ENVELOPE_BYTES, KeyError,
    secret::{KEY_BYTES, Secret},
};
use ring::hmac;
use std::fmt;
use zeroize::Zeroizing;

/// The length of a [`WrappedKey`].
pub const WRAPPED_KEY_BYTES: usize = HEAD_BYTES + ENVELOPE_BYTES + KEY_BYTES;
pub(crate) const ID_BYTES: usize = 8;
const HEAD_BYTES: usize = ID_BYTES + 4;

/// `master key id ‖ data key id u32 ‖ envelope of the data key`. The two ids are the envelope's associated data.
pub type WrappedKey = [u8; WRAPPED_KEY_BYTES];

/// A master key's fingerprint. It does not reveal the key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MasterKeyId(pub(crate) [u8; ID_BYTES]);

impl fmt::Display for MasterKeyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

/// The operator's key. It encrypts only data keys.
#[derive(Clone, Debug)]
pub struct MasterKey(Secret);

impl MasterKey {
    /// A new random key.
    #[must_use]
    pub fn generate() -> Self {
        Self(Secret::generate())
    }

    /// The key's fingerprint.
    #[must_use]
    pub fn id(&self) -> MasterKeyId {
        MasterKeyId(*self.derive(b"quarry master key id 1").expose().first_chunk().expect("a key is longer than an id"))
    }

    /// The key as a line of a master key file.
    #[must_use]
    pub fn to_hex(&self) -> Zeroizing<String> {
        Zeroizing::new(hex::encode(self.0.expose()))
    }

    /// Encrypts a data key for storage.
    #[must_use]
    pub fn wrap(&self, key: &DataKey) -> WrappedKey {
        let head = [&self.id().0[..], &key.id().get().to_le_bytes()].concat();
        let envelope = self.wrapping_key(key.id()).encrypt(&head, key.secret().expose());
        [head, envelope].concat().try_into().expect("the parts have fixed lengths")
    }

    fn wrapping_key(&self, id: DataKeyId) -> DataKey {
        DataKey::new(id, self.derive(b"quarry wrapping key 1"))
    }

    fn derive(&self, label: &[u8]) -> Secret {
        let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.0.expose()), label);
        Secret::from_slice(mac.as_ref()).expect("SHA-256 yields 32 bytes")
    }
}

/// The keys of a [`MasterKeySource`]. The first one wraps; all of them unwrap.
#[derive(Clone, Debug)]
pub struct MasterKeys(Vec<MasterKey>);

impl MasterKeys {
    /// `current` wraps, and `earlier` keys still unwrap.
    #[must_use]
    pub fn new(current: MasterKey, earlier: impl IntoIterator<Item = MasterKey>) -> Self {
        Self(std::iter::once(current).chain(earlier).collect())
    }

    /// Reads one key per line, in hexadecimal or Base64. Blank lines, and text after `#`, are ignored.
    ///
    /// # Errors
    /// A message that names the line, and does not quote it.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        const EXPECTED: &str = "expected 32 bytes per line, as 64 hexadecimal digits or in Base64";
        let text = str::from_utf8(text).map_err(|_| format!("it is not UTF-8 text; {EXPECTED}"))?;
        let mut keys = Vec::new();
        for (line, number) in text.trim_start_matches('\u{feff}').lines().zip(1..) {
            let word = line.split('#').next().unwrap_or_default().trim();
            if word.is_empty() {
                continue;
            }
            let secret = decode(word).ok_or_else(|| format!("line {number} is not a key; {EXPECTED}"))?;
            // A zero key may follow the first one: it then only unwraps, so that a folder can rotate away from it.
            if keys.is_empty() && secret.expose() == &[0; KEY_BYTES] {
                return Err(format!("line {number} is all zeros, which protects nothing; put a random key in front"));
            }
            keys.push(MasterKey(secret));
        }
        if keys.is_empty() {
            return Err(format!("it has no key; {EXPECTED}"));
        }
        Ok(Self(keys))
    }

    /// The key that wraps.
    #[must_use]
    pub fn current(&self) -> &MasterKey {
        &self.0[0]
    }

    /// All keys, the current one first.
    #[must_use]
    pub fn all(&self) -> &[MasterKey] {
        &self.0
    }

    /// Reverses [`MasterKey::wrap`]. `place` names the wrapped key's file in errors.
    ///
    /// # Errors
    /// The master key is not among these, or the wrapped key is damaged.
    pub fn unwrap_key(&self, wrapped: &WrappedKey, place: &str) -> Result<DataKey, KeyError> {
        let damaged = || KeyError::Damaged(place.to_owned());
        let needed = wrapped_by(wrapped);
        let Some(master) = self.0.iter().find(|key| key.id() == needed) else {
            return Err(KeyError::WrongMasterKey { needed, offered: self.0.iter().map(MasterKey::id).collect() });
        };
        let (head, envelope) = wrapped.split_at(HEAD_BYTES);
        let id = DataKeyId::of_envelope(envelope).ok_or_else(damaged)?;
        let secret = Zeroizing::new(master.wrapping_key(id).decrypt(head, envelope).map_err(|_| damaged())?);
        Ok(DataKey::new(id, Secret::from_slice(&secret).ok_or_else(damaged)?))
    }
}

/// The master key that wrapped a data key.
#[must_use]
pub fn wrapped_by(wrapped: &WrappedKey) -> MasterKeyId {
    MasterKeyId(*wrapped.first_chunk().expect("a wrapped key is longer than an id"))
}

fn decode(word: &str) -> Option<Secret> {
    let unpadded = word.trim_end_matches('=');
    let bytes = hex::decode(word)
        .ok()
        .or_else(|| base64_simd::STANDARD_NO_PAD.decode_to_vec(unpadded).ok())
        .or_else(|| base64_simd::URL_SAFE_NO_PAD.decode_to_vec(unpadded).ok())?;
    Secret::from_slice(&Zeroizing::new(bytes))
}

/// Where a node gets its master keys: a file or a command.
pub trait MasterKeySource: Send + Sync + fmt::Debug {
    /// Reads the keys anew. May block, within a deadline.
    ///
    /// # Errors
    /// A message that names the source and the cause, and holds no key.
    fn read(&self) -> Result<MasterKeys, String>;
}

/// Keys that never change.
impl MasterKeySource for MasterKeys {
    fn read(&self) -> Result<MasterKeys, String> {
        Ok(self.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_a_key_give_the_same_key() {
        let hex = "fb".repeat(32);
        let base64 = base64_simd::STANDARD.encode_to_string([0xfb; 32]);
        let id = |text: &str| MasterKeys::parse(text.as_bytes()).unwrap().current().id();
        for text in [
            hex.to_uppercase(),
            format!("\u{feff}# ours\r\n\r\n  {hex} # current\r\n{}\r\n", "00".repeat(32)),
            base64.replace('+', "-").replace('/', "_").replace('=', ""),
            base64,
        ] {
            assert_eq!(id(&text), id(&hex), "{text}");
        }
    }

    #[test]
    fn a_placeholder_of_zeros_is_no_current_key() {
        for zeros in ["00".repeat(32), "A".repeat(43)] {
            let error = MasterKeys::parse(format!("# to do\n{zeros}").as_bytes()).unwrap_err();
            assert!(error.starts_with("line 2 is all zeros"), "{error}");
        }
    }

    #[test]
    fn neither_errors_nor_debug_output_show_a_key() {
        let key = MasterKey::generate();
        let error = MasterKeys::parse(format!("\n{}0", *key.to_hex()).as_bytes()).unwrap_err();
        assert!(error.starts_with("line 2 is not a key") && !error.contains(&*key.to_hex()), "{error}");
        assert_eq!(format!("{key:?}"), "MasterKey(<secret>)");
    }

    #[test]
    fn an_earlier_master_key_unwraps_and_a_foreign_one_names_the_needed_key() {
        let (old, new, key) = (MasterKey::generate(), MasterKey::generate(), DataKey::generate());
        let wrapped = old.wrap(&key);
        let unwrapped = MasterKeys::new(new.clone(), [old.clone()]).unwrap_key(&wrapped, "keys").unwrap();
        assert_eq!(unwrapped.decrypt(&[], &key.encrypt(&[], b"page")).unwrap(), b"page");

        let error = MasterKeys::new(new, []).unwrap_key(&wrapped, "keys").unwrap_err();
        assert!(matches!(error, KeyError::WrongMasterKey { needed, .. } if needed == old.id()), "{error}");
    }
}
