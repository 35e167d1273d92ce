//! The search itself: breadth first, so that the first way to a broken promise is a shortest one.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use reactor::planted::Planted;
use reactor::sim::{Options, Simulation};

/// What may happen next, and the state after it or the promise that it breaks.
pub(crate) type Next<W> = Vec<(<W as World>::Step, Result<W, String>)>;

pub(crate) trait World: Clone + Hash {
    type Step: Debug;

    fn next(&self) -> Next<Self>;

    /// Whether something was achieved: a rule under which nothing is breaks no promise either.
    fn has_got_on(&self) -> bool;
}

/// States are known by 64 bits: of ten million, one is taken for another in 400,000 searches.
fn name(world: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    world.hash(&mut hasher);
    hasher.finish()
}

/// How many states there are, or the way to a broken promise.
fn search<W: World>(bug: Option<Planted>, first: &W) -> Result<usize, String> {
    let simulation = Simulation::new(Options::new(0));
    // Each entry travels by itself.
    simulation.set_knob(&broker::limits::QUORUM_APPEND_BYTES, 1);
    if let Some(bug) = bug {
        simulation.plant(bug);
    }
    let mut came_by: HashMap<u64, Option<(u64, u16)>> = HashMap::from([(name(first), None)]);
    let (mut open, mut has_got_on) = (VecDeque::from([first.clone()]), false);
    while let Some(world) = open.pop_front() {
        has_got_on |= world.has_got_on();
        let from = name(&world);
        for (choice, (step, next)) in world.next().into_iter().enumerate() {
            let next =
                next.map_err(|broken| format!("{broken}, after {}{step:?}", way(first, from, &came_by)))?;
            if let Entry::Vacant(new) = came_by.entry(name(&next)) {
                new.insert(Some((from, choice as u16)));
                open.push_back(next);
            }
        }
    }
    assert!(has_got_on, "nothing is ever committed, in {} states", came_by.len());
    Ok(came_by.len())
}

fn way<W: World>(first: &W, to: u64, came_by: &HashMap<u64, Option<(u64, u16)>>) -> String {
    let back: Vec<_> = std::iter::successors(came_by[&to], |(from, _)| came_by[from]).collect();
    let (mut world, mut told) = (first.clone(), format!("{} steps: ", back.len() + 1));
    for (_, choice) in back.into_iter().rev() {
        let (step, next) = world.next().swap_remove(choice.into());
        told = format!("{told}{step:?}, ");
        world = next.unwrap();
    }
    told
}

/// No promise is broken in any state that can be reached.
pub(crate) fn holds<W: World>(first: &W) {
    let began = std::time::Instant::now();
    let states = search(None, first).unwrap_or_else(|way| panic!("{way}"));
    println!("holds in all {states} states, {:.1?}", began.elapsed());
}

/// One is, by a bug that is planted in the code or by what the world does.
pub(crate) fn breaks<W: World>(bug: Option<Planted>, first: &W) {
    let way = search(bug, first).err().unwrap_or_else(|| panic!("{bug:?} breaks nothing"));
    println!("{bug:?}: {way}");
}
