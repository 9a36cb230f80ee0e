//! Randomness from the operating system. The crate uses no other source.

use rustix::rand::{GetRandomFlags, getrandom};

/// `N` random bytes.
#[expect(clippy::disallowed_methods, reason = "this module is the only source of randomness")]
pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    let mut filled = 0;
    while filled < N {
        match getrandom(&mut bytes[filled..], GetRandomFlags::empty()) {
            Ok(count) => filled += count,
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => {
                // The kernel lacks getrandom. There is no fallback, because predictable keys protect nothing.
                tracing::error!(%error, "getrandom failed, aborting");
                std::process::abort();
            }
        }
    }
    bytes
}

/// 64 random bits, for memory keys, IDs and jitter.
pub(crate) fn key() -> u64 {
    u64::from_le_bytes(bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_draws_differ() {
        assert_ne!(bytes::<16>(), bytes::<16>());
        assert_ne!(key(), key());
    }
}
