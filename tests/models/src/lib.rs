//! Small models of the protocol, and a breadth-first checker that visits all their states.
//!
//! Try a protocol change here first. Each model has mutants that each omit one guard, and tests that the checker
//! detects them.
//!
//! [`history`] checks recorded operations against the model of one key.

#[cfg(test)]
mod bulk;
#[cfg(test)]
mod cold;
#[cfg(test)]
mod death;
#[cfg(test)]
mod departure;
#[cfg(test)]
mod drain;
#[cfg(test)]
mod durable;
pub mod history;
#[cfg(test)]
mod keep;
#[cfg(test)]
mod keys;
#[cfg(test)]
mod late_pin;
#[cfg(test)]
mod lease;
#[cfg(test)]
mod local_path;
#[cfg(test)]
mod lookup;
#[cfg(test)]
mod marker;
#[cfg(test)]
mod multipart;
#[cfg(test)]
mod origin;
#[cfg(test)]
mod page_checksums;
#[cfg(test)]
mod rails;
#[cfg(test)]
mod releases;
#[cfg(test)]
mod removal;
#[cfg(test)]
mod renewal;
#[cfg(test)]
mod restore;
#[cfg(test)]
mod rollback;
#[cfg(test)]
mod served;
#[cfg(test)]
mod set;
#[cfg(test)]
mod staging;
#[cfg(test)]
mod tier;
#[cfg(test)]
mod voter;
#[cfg(test)]
mod weights;
#[cfg(test)]
mod zeroing;

use std::{collections::HashSet, hash::Hash};

/// A state machine with an invariant.
pub trait Model {
    /// The state of the whole system. It alone determines which actions are enabled.
    type State: Clone + Eq + Hash;
    /// One atomic step.
    type Action: Copy;

    /// The state before any step.
    fn initial(&self) -> Self::State;
    /// All actions, enabled or not.
    fn actions(&self) -> Vec<Self::Action>;
    /// The next state; `None` if `action` is not enabled.
    fn step(&self, state: &Self::State, action: Self::Action) -> Option<Self::State>;
    /// The invariant that `state` violates, if any.
    fn violation(&self, state: &Self::State) -> Option<&'static str>;
}

/// A violated invariant with a shortest trace that leads to it.
#[derive(Debug)]
pub struct Counterexample<A> {
    /// The result of [`Model::violation`].
    pub violation: &'static str,
    /// The steps from the initial state.
    pub trace: Vec<A>,
}

/// Visits every reachable state and returns their number.
///
/// # Errors
/// The first violation.
pub fn check<M: Model>(model: &M) -> Result<usize, Counterexample<M::Action>> {
    let actions = model.actions();
    let mut seen = HashSet::from([model.initial()]);
    // Each state with the index of its predecessor and the step from there.
    let mut queue = vec![(model.initial(), None::<(usize, M::Action)>)];
    let mut index = 0;
    while let Some((state, origin)) = queue.get(index).cloned() {
        if let Some(violation) = model.violation(&state) {
            let steps = std::iter::successors(origin, |(previous, _)| queue[*previous].1);
            let mut trace: Vec<_> = steps.map(|(_, action)| action).collect();
            trace.reverse();
            return Err(Counterexample { violation, trace });
        }
        for &action in &actions {
            if let Some(next) = model.step(&state, action).filter(|next| seen.insert(next.clone())) {
                queue.push((next, Some((index, action))));
            }
        }
        index += 1;
    }
    Ok(seen.len())
}

/// Disables an action, through `?`, unless `condition` holds.
#[cfg(test)]
fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Whether `QUARRY_ABUSE_TIMES` asks for the wider bounds.
#[cfg(test)]
fn is_long_form() -> bool {
    std::env::var("QUARRY_ABUSE_TIMES").is_ok_and(|times| times.parse::<u32>().is_ok_and(|times| times > 1))
}
