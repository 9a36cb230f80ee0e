//! Drives savers, copiers, prunes and outages through the rules, in random orders, and checks the invariants after each
//! request. Any actor may die between two requests.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `store` | a namespace with overwrite, its origin and its uploader, and the invariants |
//! | `actors` | the drivers, which take their decisions from this crate |
//!
//! The rules need these limits, so the histories keep them:
//!
//! - First saves race each other freely. A replacing save, a copy and a prune have their folder to themselves.
//! - One prune runs at a time.
//! - A marker is uploaded only while no save is at work in its folder. Otherwise a save that stalls for a whole upload
//!   could delete parts that have reached the origin since it looked.

mod actors;
mod store;

use actors::{Actor, Flaw};
use std::{
    cell::RefCell,
    pin::Pin,
    task::{Context, Waker},
};
use store::Store;

const SEEDS: u64 = 400;
const TURNS: u64 = 200;
const ACTORS_MAX: usize = 4;

/// The generator `SplitMix64`.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from(mixed >> 33).unwrap() % bound
    }
}

/// Plays one history, and returns the first invariant that it breaks.
fn play(seed: u64, flaw: Option<Flaw>) -> Result<(), &'static str> {
    let mut random = Random(seed);
    let store = RefCell::new(Store::default());
    let mut running: Vec<Pin<Box<dyn Future<Output = ()> + '_>>> = Vec::new();
    // With one step, saves often race. With more, prunes have work.
    let steps = 1 + random.below(4);
    for id in 0..TURNS {
        match random.below(20) {
            0..5 if running.len() < ACTORS_MAX => {
                let actor = Actor { store: &store, id, flaw };
                let step = random.below(steps);
                running.push(match random.below(8) {
                    0..4 => Box::pin(actor.save(step, false)),
                    4 => Box::pin(actor.save(step, true)),
                    5 => Box::pin(actor.copy()),
                    _ => Box::pin(actor.prune(1 + random.below(2))),
                });
            }
            5 if !running.is_empty() && random.below(2) == 0 => drop(running.swap_remove(random.below(running.len()))),
            6 => store.borrow_mut().is_origin_down = random.below(3) == 0,
            7..13 => store.borrow_mut().serve_origin(&mut random),
            _ if running.is_empty() => {}
            _ => {
                let index = random.below(running.len());
                for _ in 0..=random.below(6) {
                    let poll = running[index].as_mut().poll(&mut Context::from_waker(Waker::noop()));
                    store.borrow().check()?;
                    if poll.is_ready() {
                        drop(running.swap_remove(index));
                        break;
                    }
                }
            }
        }
        store.borrow().check()?;
    }
    Ok(())
}

#[test]
fn the_origin_has_one_whole_save_at_every_moment() {
    for seed in 0..SEEDS {
        assert_eq!(play(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_driver_that_skips_a_rule_breaks_its_invariant() {
    for (flaw, invariant) in [
        (Flaw::NoNotices, store::HAS_ITS_PARTS),
        (Flaw::NoRetraction, store::ONE_SAVE),
        (Flaw::NoWaitForUpload, store::ONE_SAVE),
        (Flaw::PartsBeforeMarker, store::ONE_SAVE),
        (Flaw::NoRetention, store::KEEPS_PROGRESS),
    ] {
        assert!((0..50 * SEEDS).any(|seed| play(seed, Some(flaw)) == Err(invariant)), "{flaw:?} goes unnoticed");
    }
}
