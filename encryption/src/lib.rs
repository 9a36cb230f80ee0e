//! Encryption at rest.
//!
//! An operator's [`MasterKey`] wraps a node's [`DataKey`]s, which its [`KeyStore`] keeps in one file. A data key and a
//! random salt give each record a key of its own. This crate knows no record's layout, and rewrites nothing: the
//! journal and the Raft log do that.
#![warn(missing_docs)]

mod data_key;
mod error;
mod key_file;
mod key_store;
mod master_key;
mod secret;
mod stream;
mod usage;

pub use data_key::{DataKey, DataKeyId, Decryptor, ENVELOPE_BYTES, Encryptor, SALT_BYTES, Salt, TAG_BYTES, Tag};
pub use error::{Altered, KeyError};
pub use key_store::{KeyStorage, KeyStore, KeyStoreFile};
pub use master_key::{MasterKey, MasterKeyId, MasterKeySource, MasterKeys, WRAPPED_KEY_BYTES, WrappedKey, wrapped_by};
pub use stream::{Stream, StreamHeader, StreamReader, StreamWriter};
pub use usage::{Usage, describe_metrics};
