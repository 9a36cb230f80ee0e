//! Batch signature verification with [`ed25519_dalek::verify_batch`], at about 60% of the cost of individual checks.
//!
//! As in individual verification, s must be reduced, and R must be canonically encoded and not of small order.
//! `verify_batch` leaves the checks of R to this module. [`crate::signed::PublicKey`] rejects small-order keys.
//!
//! One difference remains: small-order components can cancel in the batch equation, so a signature may pass here and
//! fail individually. Only the holder of the secret key can craft one, so it still authenticates the node. A reader
//! may then refuse that copy, which the node could also achieve by corrupting it.

use curve25519_dalek::constants::EIGHT_TORSION;
use ed25519_dalek::{Signature, Verifier as _, VerifyingKey, verify_batch};
use std::sync::LazyLock;

/// The encodings of the eight small-order points, plus two non-canonical ones with a negative zero x.
static SMALL_ORDER: LazyLock<[[u8; 32]; 10]> = LazyLock::new(|| {
    let mut encodings = [[0; 32]; 10];
    let (points, signed) = encodings.split_at_mut(8);
    points.copy_from_slice(&EIGHT_TORSION.map(|point| point.compress().0));
    // (0, 1) and (0, -1) with the sign bit set.
    for (encoding, of) in signed.iter_mut().zip([points[0], points[4]]) {
        *encoding = of;
        encoding[31] |= 0x80;
    }
    encodings
});

/// A signature with the key and message to verify it against.
pub(crate) struct SignatureCheck<'a> {
    pub(crate) key: &'a VerifyingKey,
    pub(crate) message: Vec<u8>,
    pub(crate) signature: Signature,
}

impl SignatureCheck<'_> {
    /// Verifies the signature, rejecting weak keys and malleable signatures.
    ///
    /// Equivalent to `verify_strict`, but avoids decompressing R. `verify` compares R with its canonical encoding, so a
    /// table lookup is enough to detect small order.
    pub(crate) fn is_valid(&self) -> bool {
        !self.key.is_weak()
            && !SMALL_ORDER.contains(self.signature.r_bytes())
            && self.key.verify(&self.message, &self.signature).is_ok()
    }
}

/// Whether all signatures are valid. On failure, the caller must verify each one to find the invalid ones.
pub(crate) fn all_valid(checks: &[SignatureCheck<'_>]) -> bool {
    if let [one] = checks {
        return one.is_valid();
    }
    let has_invalid_point = |check: &SignatureCheck<'_>| {
        let r = check.signature.r_bytes();
        check.key.is_weak() || SMALL_ORDER.contains(r) || !is_reduced(r)
    };
    if checks.iter().any(has_invalid_point) {
        return false;
    }
    let messages: Vec<&[u8]> = checks.iter().map(|check| check.message.as_slice()).collect();
    let signatures: Vec<Signature> = checks.iter().map(|check| check.signature).collect();
    let keys: Vec<VerifyingKey> = checks.iter().map(|check| *check.key).collect();
    verify_batch(&messages, &signatures, &keys).is_ok()
}

/// Whether the encoded y coordinate is canonical, that is, below 2²⁵⁵ − 19.
fn is_reduced(encoding: &[u8; 32]) -> bool {
    encoding[0] < 237 || encoding[31] & 0x7f != 0x7f || encoding[1..31].iter().any(|byte| *byte != 0xff)
}

#[cfg(test)]
mod tests {
    use super::*;
    use curve25519_dalek::{EdwardsPoint, Scalar};
    use ed25519_dalek::{Signer as _, SigningKey};
    use proptest::prelude::*;
    use sha2::{Digest as _, Sha512};

    fn key(seed: u8) -> SigningKey {
        SigningKey::from_bytes(&[seed; 32])
    }

    /// Signs a distinct message with the key of each seed.
    fn signed(seeds: &[u8]) -> Vec<(VerifyingKey, Vec<u8>, Signature)> {
        let one = |(index, seed): (usize, &u8)| {
            let message = format!("message {index}").into_bytes();
            (key(*seed).verifying_key(), message.clone(), key(*seed).sign(&message))
        };
        seeds.iter().enumerate().map(one).collect()
    }

    fn checks(signed: &[(VerifyingKey, Vec<u8>, Signature)]) -> Vec<SignatureCheck<'_>> {
        let checks = signed.iter().map(|(key, message, signature)| SignatureCheck {
            key,
            message: message.clone(),
            signature: *signature,
        });
        checks.collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn valid_batches_pass_and_one_flipped_bit_fails_the_batch(
            seeds in prop::collection::vec(1_u8..4, 2..6),
            bad in any::<prop::sample::Index>(),
            bit in 0_usize..512,
        ) {
            let mut all = signed(&seeds);
            prop_assert!(checks(&all).iter().all(SignatureCheck::is_valid));
            prop_assert!(all_valid(&checks(&all)));
            let bad = bad.index(all.len());
            let mut bytes = all[bad].2.to_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            all[bad].2 = Signature::from_bytes(&bytes);
            prop_assert!(!all_valid(&checks(&all)));
            let good: Vec<bool> = checks(&all).iter().map(SignatureCheck::is_valid).collect();
            prop_assert_eq!(good, (0..all.len()).map(|index| index != bad).collect::<Vec<_>>());
        }
    }

    #[test]
    fn swapped_signatures_fail() {
        let mut all = signed(&[1, 1, 2]);
        let (first, second) = (all[0].2, all[1].2);
        (all[0].2, all[1].2) = (second, first);
        assert!(!all_valid(&checks(&all)));
    }

    #[test]
    fn small_order_points_and_non_canonical_encodings_are_rejected() {
        // With a key of small order anything could be "signed": R = s·B − k·A for s = 0 is then of small order too.
        let order: [u8; 32] = [
            0xed, 0xd3, 0xf5, 0x5c, 0x1a, 0x63, 0x12, 0x58, 0xd6, 0x9c, 0xf7, 0xa2, 0xde, 0xf9, 0xde, 0x14, 0, 0, 0, 0,
            0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x10,
        ];
        let good = signed(&[1, 2]);
        for small in *SMALL_ORDER {
            let mut all = good.clone();
            all[0].2 = Signature::from_components(small, [0; 32]);
            assert!(!checks(&all)[0].is_valid() && !all_valid(&checks(&all)));
            if let Ok(weak) = VerifyingKey::from_bytes(&small) {
                all[0].0 = weak;
                assert!(!checks(&all)[0].is_valid() && !all_valid(&checks(&all)));
            }
        }
        // Adding the group order to s gives an unreduced encoding of the same scalar.
        let mut all = good.clone();
        let (mut s, mut carry) = (*all[0].2.s_bytes(), 0_u16);
        for (byte, more) in s.iter_mut().zip(order) {
            let sum = u16::from(*byte) + u16::from(more) + carry;
            (*byte, carry) = (sum.to_le_bytes()[0], sum >> 8);
        }
        all[0].2 = Signature::from_components(*all[0].2.r_bytes(), s);
        assert!(!checks(&all)[0].is_valid() && !all_valid(&checks(&all)));

        let mut largest = [0xff; 32];
        (largest[0], largest[31]) = (236, 0x7f);
        assert!(is_reduced(&largest));
        largest[0] = 237;
        assert!(!is_reduced(&largest));
        largest[31] = 0xff;
        assert!(!is_reduced(&largest));
        largest[7] = 0;
        assert!(is_reduced(&largest));
    }

    #[test]
    fn a_small_order_component_can_pass_only_in_a_batch() {
        // Use the secret key to craft an R with a small-order component and an s that matches the prime-order one.
        let (secret, message) = (key(1), b"odd".to_vec());
        let public = secret.verifying_key();
        let nonce = Scalar::from(77_u64);
        let r = (EdwardsPoint::mul_base(&nonce) + EIGHT_TORSION[4]).compress();
        let hash: [u8; 64] =
            Sha512::new().chain_update(r.0).chain_update(public.as_bytes()).chain_update(&message).finalize().into();
        let s = nonce + Scalar::from_bytes_mod_order_wide(&hash) * secret.to_scalar();
        let odd = (public, message, Signature::from_components(r.0, s.to_bytes()));
        assert!(!checks(std::slice::from_ref(&odd))[0].is_valid());
        let mut passed = 0;
        for seed in 1..40 {
            let all = [signed(&[seed]).remove(0), odd.clone()];
            passed += usize::from(all_valid(&checks(&all)));
        }
        assert!((1..39).contains(&passed), "should pass about half the time, when its coefficient is even: {passed}");
    }
}
