//! Orders concurrent steps, some of which wait for others. No I/O.
//!
//! A *step* here is one copy or delete of a command, identified by its index. The copy of a marker waits for the
//! objects that it names, and their deletes wait for that of the marker.

use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::SetOnce;

/// The steps that each step waits for, by index. Most wait for none, and have no entry.
pub(super) type Needs = BTreeMap<usize, Vec<usize>>;

pub(super) struct Sequence<T> {
    /// Has no cycle.
    needs: Needs,
    /// The reverse of `needs`.
    waiters: Needs,
    /// One for each step that another waits for.
    results: BTreeMap<usize, SetOnce<T>>,
}

impl<T> Default for Sequence<T> {
    fn default() -> Self {
        Self::unchecked(Needs::new())
    }
}

impl<T> Sequence<T> {
    /// The steps in a cycle, and those behind one, do not wait for each other.
    pub(super) fn new(needs: Needs) -> Self {
        let sequence = Self::unchecked(needs);
        let steps: BTreeSet<usize> = sequence.needs.keys().chain(sequence.waiters.keys()).copied().collect();
        let reached: BTreeSet<usize> = sequence.order(steps).into_iter().collect();
        let mut needs = sequence.needs;
        needs.values_mut().for_each(|needs| needs.retain(|need| reached.contains(need)));
        Self::unchecked(needs)
    }

    fn unchecked(mut needs: Needs) -> Self {
        needs.retain(|_, needs| !needs.is_empty());
        let waiters = reverse(&needs);
        Self { results: waiters.keys().map(|step| (*step, SetOnce::new())).collect(), needs, waiters }
    }

    /// The same steps, in which each waits for those that waited for it.
    pub(super) fn reversed<U>(&self) -> Sequence<U> {
        Sequence::unchecked(self.waiters.clone())
    }

    /// Keeps the order of `steps`, but moves each one behind the last that it waits for. Steps that start in this order
    /// cannot block each other, however few run at once.
    pub(super) fn order(&self, steps: impl IntoIterator<Item = usize>) -> Vec<usize> {
        // Add one, so that a step is not emitted before the input reaches it.
        let mut left: BTreeMap<usize, usize> = self.needs.iter().map(|(step, it)| (*step, it.len() + 1)).collect();
        let mut order = Vec::new();
        for step in steps {
            let mut due = vec![step];
            while let Some(step) = due.pop() {
                if let Some(left) = left.get_mut(&step) {
                    *left -= 1;
                    if *left > 0 {
                        continue;
                    }
                }
                order.push(step);
                due.extend(self.waiters.get(&step).into_iter().flatten().rev());
            }
        }
        order
    }

    pub(super) fn needs(&self, step: usize) -> &[usize] {
        self.needs.get(&step).map_or(&[], Vec::as_slice)
    }

    /// Adds all steps that wait for one of `steps`, directly or not.
    pub(super) fn with_waiters(&self, steps: impl IntoIterator<Item = usize>) -> Vec<usize> {
        closure(&self.waiters, steps)
    }

    /// Adds all steps that one of `steps` waits for, directly or not.
    pub(super) fn with_needs(&self, steps: impl IntoIterator<Item = usize>) -> Vec<usize> {
        closure(&self.needs, steps)
    }

    /// Waits for the results that `step` needs.
    pub(super) async fn wait(&self, step: usize) {
        for need in self.needs(step) {
            self.results[need].wait().await;
        }
    }

    /// The result of a step that has ended, if another waits for it.
    pub(super) fn result(&self, step: usize) -> Option<&T> {
        self.results.get(&step)?.get()
    }

    pub(super) fn finish(&self, step: usize, result: impl FnOnce() -> T) {
        if let Some(cell) = self.results.get(&step) {
            assert!(cell.set(result()).is_ok(), "a step ends once");
        }
    }
}

fn reverse(needs: &Needs) -> Needs {
    let mut waiters = Needs::new();
    for (step, needs) in needs {
        needs.iter().for_each(|need| waiters.entry(*need).or_default().push(*step));
    }
    waiters
}

/// The steps that `edges` lead to from `steps`, nearest first.
fn closure(edges: &Needs, steps: impl IntoIterator<Item = usize>) -> Vec<usize> {
    let mut found: Vec<usize> = steps.into_iter().collect();
    let mut seen: BTreeSet<usize> = found.iter().copied().collect();
    let mut at = 0;
    while let Some(step) = found.get(at).copied() {
        for next in edges.get(&step).into_iter().flatten() {
            if seen.insert(*next) {
                found.push(*next);
            }
        }
        at += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_follows_its_last_need_and_the_others_keep_their_order() {
        let sequence = Sequence::<()>::new([(0, vec![1, 2]), (1, vec![3]), (5, vec![2]), (6, vec![])].into());
        assert_eq!(sequence.order(0..7), [2, 3, 1, 0, 4, 5, 6]);
        assert_eq!(sequence.reversed::<()>().order(0..7), [0, 1, 3, 4, 5, 2, 6]);
        assert_eq!((sequence.with_waiters([3]), sequence.with_needs([0])), (vec![3, 1, 0], vec![0, 1, 2, 3]));
    }

    #[test]
    fn a_cycle_blocks_no_step() {
        let sequence = Sequence::<()>::new([(0, vec![1, 2]), (1, vec![0]), (3, vec![3])].into());
        assert_eq!(sequence.order(0..4), [1, 2, 0, 3]);
    }
}
