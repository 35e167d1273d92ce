//! A small model checker. It searches breadth first, so the first invariant violation that it finds has a
//! shortest trace.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Options, Simulation};

/// The possible next steps, each with the resulting state or the invariant that it violates.
pub(crate) type Transitions<W> = Vec<(<W as Model>::Step, Result<W, String>)>;

pub(crate) trait Model: Clone + Hash {
    type Step: Debug;

    fn transitions(&self) -> Transitions<Self>;

    /// Returns whether the model has made progress. This guards against rules that are safe only because
    /// nothing ever happens.
    fn has_progressed(&self) -> bool;
}

/// Returns a 64-bit fingerprint of a state. With ten million states, about one search in 400,000 has a
/// collision.
fn fingerprint(state: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.hash(&mut hasher);
    hasher.finish()
}

/// Returns the number of reachable states, or the trace to a violation.
fn search<W: Model>(bug: Option<InjectedBug>, initial: &W) -> Result<usize, String> {
    let simulation = Simulation::new(Options::new(0));
    // Send each entry in its own message.
    simulation.set_knob(&broker_consensus::limits::QUORUM_APPEND_BYTES, 1);
    if let Some(bug) = bug {
        simulation.inject_bug(bug);
    }
    let mut parents: HashMap<u64, Option<(u64, u16)>> = HashMap::from([(fingerprint(initial), None)]);
    let (mut frontier, mut has_progressed) = (VecDeque::from([initial.clone()]), false);
    while let Some(state) = frontier.pop_front() {
        has_progressed |= state.has_progressed();
        let from = fingerprint(&state);
        for (choice, (step, next)) in state.transitions().into_iter().enumerate() {
            let next = next.map_err(|violation| {
                format!("{violation}, after {}{step:?}", trace(initial, from, &parents))
            })?;
            if let Entry::Vacant(new) = parents.entry(fingerprint(&next)) {
                new.insert(Some((from, choice as u16)));
                frontier.push_back(next);
            }
        }
    }
    assert!(has_progressed, "nothing was committed in any of {} states", parents.len());
    Ok(parents.len())
}

fn trace<W: Model>(initial: &W, to: u64, parents: &HashMap<u64, Option<(u64, u16)>>) -> String {
    let path: Vec<_> = std::iter::successors(parents[&to], |(from, _)| parents[from]).collect();
    let (mut state, mut text) = (initial.clone(), format!("{} steps: ", path.len() + 1));
    for (_, choice) in path.into_iter().rev() {
        let (step, next) = state.transitions().swap_remove(choice.into());
        text = format!("{text}{step:?}, ");
        state = next.unwrap();
    }
    text
}

/// Asserts that no reachable state violates an invariant.
pub(crate) fn assert_safe<W: Model>(initial: &W) {
    let started = std::time::Instant::now();
    let states = search(None, initial).unwrap_or_else(|trace| panic!("{trace}"));
    println!("invariants hold in all {states} states, {:.1?}", started.elapsed());
}

/// Asserts that some reachable state violates an invariant, because of an injected bug or a fault in the
/// model.
pub(crate) fn assert_violated<W: Model>(bug: Option<InjectedBug>, initial: &W) {
    let counterexample =
        search(bug, initial).err().unwrap_or_else(|| panic!("{bug:?} violates no invariant"));
    println!("{bug:?}: {counterexample}");
}
