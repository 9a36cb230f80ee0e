//! The canonical encoding of signed statements.
//!
//! Fields are little-endian, fixed-width and never optional. Decoding rejects trailing bytes and values that the
//! encoder cannot produce, so each statement has exactly one encoding.

/// Appends fields in order.
#[derive(Default, Debug, Clone)]
pub struct Writer(Vec<u8>);

impl Writer {
    /// Creates an empty writer.
    #[must_use]
    pub fn new() -> Self {
        Self(Vec::with_capacity(256))
    }
    /// Appends a `u8`.
    pub fn u8(&mut self, value: u8) {
        self.0.push(value);
    }
    /// Appends a `u16`.
    pub fn u16(&mut self, value: u16) {
        self.0.extend(value.to_le_bytes());
    }
    /// Appends a `u32`.
    pub fn u32(&mut self, value: u32) {
        self.0.extend(value.to_le_bytes());
    }
    /// Appends a `u64`.
    pub fn u64(&mut self, value: u64) {
        self.0.extend(value.to_le_bytes());
    }
    /// Appends raw bytes without a length prefix.
    pub fn bytes(&mut self, value: &[u8]) {
        self.0.extend_from_slice(value);
    }
    /// Returns the encoded bytes.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// The input is not a canonical encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The input is truncated.
    #[error("the {what} is cut short: {needed} more bytes were expected, {left} are left")]
    Short {
        /// The structure being decoded.
        what: &'static str,
        /// Bytes that the next field needs.
        needed: usize,
        /// Bytes that were left.
        left: usize,
    },
    /// The input has trailing bytes.
    #[error("{extra} bytes follow the end of the {what}")]
    Trailing {
        /// The structure being decoded.
        what: &'static str,
        /// Bytes left over.
        extra: usize,
    },
    /// A field has an invalid value.
    #[error("the field {field} of the {what} cannot be {found}")]
    Field {
        /// The structure being decoded.
        what: &'static str,
        /// The field's name.
        field: &'static str,
        /// The invalid value.
        found: u64,
    },
}

/// Reads fields in order.
#[derive(Debug)]
pub struct Reader<'a> {
    what: &'static str,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader. `what` names the structure in errors.
    #[must_use]
    pub const fn new(what: &'static str, bytes: &'a [u8]) -> Self {
        Self { what, rest: bytes }
    }
    /// Reads `count` bytes.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn bytes(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        let Some((taken, rest)) = self.rest.split_at_checked(count) else {
            return Err(DecodeError::Short { what: self.what, needed: count, left: self.rest.len() });
        };
        self.rest = rest;
        Ok(taken)
    }
    /// Reads `N` bytes.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        Ok(self.bytes(N)?.try_into().expect("bytes(N) returns N bytes"))
    }
    /// Reads a `u8`.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.array::<1>()?[0])
    }
    /// Reads a `u16`.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        Ok(u16::from_le_bytes(self.array()?))
    }
    /// Reads a `u32`.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        Ok(u32::from_le_bytes(self.array()?))
    }
    /// Reads a `u64`.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_le_bytes(self.array()?))
    }
    /// Builds the error for an invalid value of `field`.
    #[must_use]
    pub const fn field(&self, field: &'static str, found: u64) -> DecodeError {
        DecodeError::Field { what: self.what, field, found }
    }
    /// Reads `count` bytes that must be zero.
    ///
    /// # Errors
    /// [`DecodeError::Short`], or [`DecodeError::Field`] if one of them is not zero.
    pub fn zeros(&mut self, field: &'static str, count: usize) -> Result<(), DecodeError> {
        match self.bytes(count)?.iter().find(|byte| **byte != 0) {
            Some(byte) => Err(self.field(field, u64::from(*byte))),
            None => Ok(()),
        }
    }
    /// Checks that the input is fully consumed.
    ///
    /// # Errors
    /// [`DecodeError::Trailing`].
    pub const fn finish(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(DecodeError::Trailing { what: self.what, extra: self.rest.len() })
        }
    }
}
