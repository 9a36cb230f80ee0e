//! Data keys, and the encryption of one record with AES-256-GCM.
//!
//! A record's key is HKDF-Expand of the data key, with 24 random bytes. Its parts are numbered from 0, and that number
//! is the nonce. Keeps *No key and nonce repeat*, also on a cloned disk, because no position or counter on disk is used.

use crate::{
    Altered,
    secret::{Secret, random},
};
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce},
    hkdf::{HKDF_SHA256, Prk},
};
use std::{fmt, num::NonZeroU32};

/// The length of a [`Salt`].
pub const SALT_BYTES: usize = 24;
/// The length of a [`Tag`].
pub const TAG_BYTES: usize = 16;
/// By how much [`DataKey::encrypt`] lengthens its input.
pub const ENVELOPE_BYTES: usize = ID_BYTES + SALT_BYTES + TAG_BYTES;
const ID_BYTES: usize = 4;
const RECORD_KEY_LABEL: &[u8] = b"quarry record key 1";

/// The random bytes that select a record's key. Not secret.
pub type Salt = [u8; SALT_BYTES];
/// Authenticates one part of a record.
pub type Tag = [u8; TAG_BYTES];

/// Names a data key. It is random, so that the keys of another node or time count as missing, and not as damage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DataKeyId(NonZeroU32);

impl DataKeyId {
    /// Zero names no key: formats use it for plain bytes.
    #[must_use]
    pub fn new(number: u32) -> Option<Self> {
        NonZeroU32::new(number).map(Self)
    }

    /// The number that formats store.
    #[must_use]
    pub fn get(self) -> u32 {
        self.0.get()
    }

    /// The key of the output of [`DataKey::encrypt`].
    #[must_use]
    pub fn of_envelope(envelope: &[u8]) -> Option<Self> {
        Self::new(u32::from_le_bytes(*envelope.first_chunk()?))
    }
}

impl fmt::Display for DataKeyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:08x}", self.0)
    }
}

/// The key from which the keys of records are derived.
pub struct DataKey {
    id: DataKeyId,
    secret: Secret,
    prk: Prk,
}

impl DataKey {
    /// A new random key.
    #[must_use]
    pub fn generate() -> Self {
        let id = NonZeroU32::new(u32::from_le_bytes(random())).unwrap_or(NonZeroU32::MIN);
        Self::new(DataKeyId(id), Secret::generate())
    }

    pub(crate) fn new(id: DataKeyId, secret: Secret) -> Self {
        Self { id, prk: Prk::new_less_safe(HKDF_SHA256, secret.expose()), secret }
    }

    /// The key's name.
    #[must_use]
    pub fn id(&self) -> DataKeyId {
        self.id
    }

    /// The key in plain, for an authenticated peer that encrypts a backup.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.id.get().to_le_bytes()[..], self.secret.expose()].concat()
    }

    /// Reverses [`Self::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self::new(DataKeyId::of_envelope(bytes)?, Secret::from_slice(bytes.get(ID_BYTES..)?)?))
    }

    pub(crate) fn secret(&self) -> &Secret {
        &self.secret
    }

    /// Begins a new record.
    #[must_use]
    pub fn encryptor(&self) -> Encryptor {
        let salt = random();
        Encryptor { key: self.record_key(&salt), salt, next_part: 0 }
    }

    /// Opens the record that has this salt.
    #[must_use]
    pub fn decryptor(&self, salt: &Salt) -> Decryptor {
        Decryptor { key: self.record_key(salt) }
    }

    /// Encrypts a record of one part into an *envelope*: `key id u32 ‖ salt ‖ ciphertext ‖ tag`.
    #[must_use]
    pub fn encrypt(&self, associated: &[u8], plain: &[u8]) -> Vec<u8> {
        let mut encryptor = self.encryptor();
        let mut envelope = Vec::with_capacity(plain.len() + ENVELOPE_BYTES);
        envelope.extend(self.id.get().to_le_bytes());
        envelope.extend(encryptor.salt());
        envelope.extend(plain);
        let tag = encryptor.encrypt(associated, &mut envelope[ID_BYTES + SALT_BYTES..]);
        envelope.extend(tag);
        envelope
    }

    /// Reverses [`Self::encrypt`].
    ///
    /// # Errors
    /// The envelope or the associated data differ from those of the encryption.
    pub fn decrypt(&self, associated: &[u8], envelope: &[u8]) -> Result<Vec<u8>, Altered> {
        let rest = envelope.strip_prefix(&self.id.get().to_le_bytes()).ok_or(Altered)?;
        let (salt, rest) = rest.split_first_chunk().ok_or(Altered)?;
        let (ciphertext, tag) = rest.split_last_chunk().ok_or(Altered)?;
        let mut plain = ciphertext.to_vec();
        self.decryptor(salt).decrypt(0, associated, &mut plain, tag)?;
        Ok(plain)
    }

    fn record_key(&self, salt: &Salt) -> LessSafeKey {
        let info = [RECORD_KEY_LABEL, salt];
        LessSafeKey::new(self.prk.expand(&info, &AES_256_GCM).expect("HKDF can yield 32 bytes").into())
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "DataKey({})", self.id)
    }
}

/// Encrypts the parts of one new record, in order. It cannot be cloned or rewound, so no nonce repeats.
pub struct Encryptor {
    key: LessSafeKey,
    salt: Salt,
    next_part: u64,
}

impl Encryptor {
    /// The record must store this.
    #[must_use]
    pub fn salt(&self) -> Salt {
        self.salt
    }

    /// Encrypts the next part in place.
    #[must_use]
    pub fn encrypt(&mut self, associated: &[u8], part: &mut [u8]) -> Tag {
        let nonce = nonce(self.next_part);
        self.next_part += 1;
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(associated), part);
        tag.expect("a part is shorter than 64 GiB").as_ref().try_into().expect("GCM has tags of 16 bytes")
    }
}

/// Decrypts the parts of one record, in any order.
pub struct Decryptor {
    key: LessSafeKey,
}

impl Decryptor {
    /// Decrypts the part with this number in place.
    ///
    /// # Errors
    /// Any input differs from that of the encryption. `part` then holds nothing of use.
    pub fn decrypt(&self, number: u64, associated: &[u8], part: &mut [u8], tag: &Tag) -> Result<(), Altered> {
        let opened =
            self.key.open_in_place_separate_tag(nonce(number), Aad::from(associated), (*tag).into(), part, 0..);
        opened.map(drop).map_err(|_| Altered)
    }
}

fn nonce(part: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&part.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_and_every_cut_of_an_envelope_is_refused() {
        let key = DataKey::generate();
        let envelope = key.encrypt(b"entry 7", b"weights");
        assert_eq!(key.decrypt(b"entry 7", &envelope).unwrap(), b"weights");
        assert_eq!(key.decrypt(b"entry 8", &envelope), Err(Altered));
        for bit in 0..envelope.len() * 8 {
            let mut altered = envelope.clone();
            altered[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(key.decrypt(b"entry 7", &altered), Err(Altered), "bit {bit}");
            assert_eq!(key.decrypt(b"entry 7", &envelope[..bit / 8]), Err(Altered));
        }
    }

    #[test]
    fn parts_of_a_record_cannot_change_places() {
        let key = DataKey::generate();
        let mut encryptor = key.encryptor();
        let (mut first, mut second) = (*b"same", *b"same");
        let first_tag = encryptor.encrypt(&[], &mut first);
        let second_tag = encryptor.encrypt(&[], &mut second);
        assert_ne!(first_tag, second_tag);

        let decryptor = key.decryptor(&encryptor.salt());
        assert_eq!(decryptor.decrypt(1, &[], &mut first, &first_tag), Err(Altered));
        assert_eq!(decryptor.decrypt(1, &[], &mut second, &second_tag), Ok(()));
        assert_eq!(&second, b"same");
    }
}
