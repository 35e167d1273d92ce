//! Who is next of those who wait for one thing that takes its time: the control thread, the turn of a long answer, the disk.
//!
//! Turns are shared out between clients, not between what they ask: first between addresses, then between the client ids at each,
//! then between the requests of one client. Each share has a count of the work that was done for it, and the one with the least is
//! next. So who asks for little waits for about one turn of each other client, whatever these ask for and however often.
//!
//! A client id costs nothing, so whoever wants more turns at an address may call himself something else each time. Therefore what is
//! asked for at one address is shared out by its size before it is by client id: all that is about as much work (up to four times) has one
//! share. Who asks for little waits for one turn of all who ask for much, whatever they call themselves, and these go on beside
//! any number of little requests. What turns out to be more than it seemed goes on among those of its true size.
//!
//! Who keeps memory of all while he waits must not wait behind thousands of his own address who keep none: others would wait for that
//! memory as long. So those who keep the same ([`Keeps`]) have shares of their own there, by size again.
//!
//! Who comes after a while has no claim to what he did not use: he begins where the one is that is served, as in start-time fair
//! queueing (Goyal, Vin and Cheng, 1996). Those who are equal go in the order in which they came. Of the requests of one client those
//! that ask for little go first, as far as that is known: each is due when it would be done if all were served at once.
//!
//! Clients are told apart by their [`Origin`], so a line knows no more of them than that has places.

use std::collections::BTreeMap;

use crate::shares::Origin;

/// What the clock of one client's requests shows for a unit of work while one of them waits; with more it moves by a part of that.
const CLOCK_A_UNIT: u64 = 1024;

/// Those who wait, and what was done for those who are there again and again.
pub struct FairLine<T> {
    addresses: Shares<Sizes<T>>,
    count: usize,
    came: u64,
}

/// What somebody keeps from others while he waits, as a small number. What it stands for is the caller's choice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Keeps(pub u8);

/// The place of one who was next, to go back to or to leave.
#[derive(Debug, Clone, Copy)]
pub struct Place {
    client: Client,
    /// See [`size_class`]; and [`SIZE_CLASSES`] more for each number of [`Keeps`].
    size: usize,
    /// Since he was taken out.
    done: u64,
    due: u64,
    came: u64,
}

/// As [`Origin::client`] gives it, with its address.
type Client = (usize, usize);

/// What is asked for at one address.
type Sizes<T> = Shares<Clients<T>>;

/// Who asks there for about as much.
type Clients<T> = Shares<Requests<T>>;

/// The shares of one kind: of all addresses, of the sizes of what is asked for at one, or of the client ids that ask for as much.
struct Shares<M> {
    /// The work that was done for each, by its size or its place in [`Origin`].
    done: BTreeMap<usize, Done>,
    /// Those for whom something waits.
    waiting: BTreeMap<Done, (usize, M)>,
    /// What was done for the one whose turn it was last, before it.
    clock: u64,
    changes: u64,
}

/// Of those for whom as much was done the smaller size is first, then the one for whom that changed earlier.
type Done = (u64, usize, u64);

/// So much work among others that are up to four times as much, or a quarter.
fn size_class(work: u64) -> usize {
    (work.max(1).ilog2() / 2) as usize
}

/// How many of these there are.
const SIZE_CLASSES: usize = u64::BITS as usize / 2;

/// What one client asks for.
struct Requests<T> {
    /// By the time at which each is due, then in the order in which they came.
    waiting: BTreeMap<(u64, u64), T>,
    clock: u64,
}

impl<T> Default for FairLine<T> {
    fn default() -> Self {
        Self { addresses: Shares::default(), count: 0, came: 0 }
    }
}

impl<M> Default for Shares<M> {
    fn default() -> Self {
        Self { done: BTreeMap::new(), waiting: BTreeMap::new(), clock: 0, changes: 0 }
    }
}

impl<T> Default for Requests<T> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), clock: 0 }
    }
}

impl<T> FairLine<T> {
    /// Somebody waits for something that takes `work` at first, as far as that is known. His place is for [`remove`](Self::remove).
    pub fn add(&mut self, origin: Origin, work: u64, one: T) -> Place {
        self.add_keeping(origin, work, Keeps::default(), one)
    }

    /// The same for one who keeps something meanwhile.
    pub fn add_keeping(&mut self, origin: Origin, work: u64, keeps: Keeps, one: T) -> Place {
        self.came += 1;
        let (client, size) = (origin.client(), size_class(work) + SIZE_CLASSES * usize::from(keeps.0));
        let due = self.requests(client, size).clock + work * CLOCK_A_UNIT;
        let place = Place { client, size, done: 0, due, came: self.came };
        self.put(place, one);
        place
    }

    /// The place of one who is served at once, since nobody waits.
    pub fn pass(&mut self, origin: Origin) -> Place {
        let (client, address) = origin.client();
        let known = self.addresses.done.get(&address).map_or(0, |(done, ..)| *done);
        self.addresses.clock = self.addresses.clock.max(known);
        Place { client: (client, address), size: 0, done: 0, due: 0, came: 0 }
    }

    /// Who is next.
    pub fn first(&self) -> Option<&T> {
        let (_, (_, sizes)) = self.addresses.waiting.first_key_value()?;
        let (_, (_, clients)) = sizes.waiting.first_key_value()?;
        let (_, (_, requests)) = clients.waiting.first_key_value()?;
        requests.waiting.first_key_value().map(|(_, one)| one)
    }

    /// Takes him out.
    pub fn take_next(&mut self) -> Option<(Place, T)> {
        let address = self.addresses.next()?;
        let sizes = self.addresses.member(address)?;
        let size = sizes.next()?;
        let clients = sizes.member(size)?;
        let client = clients.next()?;
        let (&(due, came), _) = clients.member(client)?.waiting.first_key_value()?;
        let place = Place { client: (client, address), size, done: 0, due, came };
        self.remove(place).map(|one| (place, one))
    }

    /// Takes out one who waits no longer, if he is still there.
    pub fn remove(&mut self, place: Place) -> Option<T> {
        let (Place { size, due, came, .. }, (client, address)) = (place, place.client);
        let sizes = self.addresses.member(address)?;
        let clients = sizes.member(size)?;
        let requests = clients.member(client)?;
        let one = requests.waiting.remove(&(due, came))?;
        if requests.waiting.is_empty() {
            clients.leave(client);
        }
        if clients.waiting.is_empty() {
            sizes.leave(size);
        }
        if sizes.waiting.is_empty() {
            self.addresses.leave(address);
        }
        self.count -= 1;
        Some(one)
    }

    /// So much work was done for one who was taken out.
    pub fn count_work(&mut self, place: &mut Place, work: u64) {
        let (client, address) = place.client;
        self.addresses.count_work(address, work);
        place.done += work;
        place.due += work * CLOCK_A_UNIT;
        let Some(sizes) = self.addresses.member(address) else { return };
        sizes.count_work(place.size, work);
        let Some(clients) = sizes.member(place.size) else { return };
        clients.count_work(client, work);
        if let Some(requests) = clients.member(client) {
            requests.clock += work * CLOCK_A_UNIT / (requests.waiting.len() as u64 + 1);
        }
    }

    /// One who was taken out waits again.
    pub fn put_back(&mut self, mut place: Place, one: T) {
        let is_larger = size_class(place.done) > place.size;
        place.size = place.size.max(size_class(place.done));
        let requests = self.requests(place.client, place.size);
        if is_larger {
            place.due = requests.clock + place.done * CLOCK_A_UNIT;
        } else if requests.waiting.is_empty() {
            requests.clock = requests.clock.max(place.due);
        }
        self.put(place, one);
    }

    /// How many wait.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether nobody does.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// All who wait.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let sizes = self.addresses.waiting.values_mut().flat_map(|(_, sizes)| sizes.waiting.values_mut());
        let clients = sizes.flat_map(|(_, clients)| clients.waiting.values_mut());
        clients.flat_map(|(_, requests)| requests.waiting.values_mut())
    }

    fn put(&mut self, place: Place, one: T) {
        let requests = self.requests(place.client, place.size);
        requests.waiting.insert((place.due, place.came), one);
        self.count += 1;
    }

    fn requests(&mut self, (client, address): Client, size: usize) -> &mut Requests<T> {
        self.addresses.enter(address, 0).enter(size, size).enter(client, 0)
    }
}

impl<M: Default> Shares<M> {
    /// Who is next.
    fn next(&mut self) -> Option<usize> {
        let ((done, ..), (member, _)) = self.waiting.first_key_value()?;
        self.clock = *done;
        Some(*member)
    }

    /// One that waits.
    fn member(&mut self, member: usize) -> Option<&mut M> {
        self.waiting.get_mut(self.done.get(&member)?).map(|(_, member)| member)
    }

    /// One that waits from now on, if it did not; `size` is 0 where that makes no difference.
    fn enter(&mut self, member: usize, size: usize) -> &mut M {
        let known = self.done.get(&member).copied();
        let place = known.filter(|place| self.waiting.contains_key(place)).unwrap_or_else(|| {
            self.changes += 1;
            (known.map_or(0, |(done, ..)| done).max(self.clock), size, self.changes)
        });
        self.done.insert(member, place);
        &mut self.waiting.entry(place).or_insert_with(|| (member, M::default())).1
    }

    /// Nothing waits for it any more.
    fn leave(&mut self, member: usize) {
        if let Some(place) = self.done.get(&member) {
            self.waiting.remove(place);
        }
    }

    fn count_work(&mut self, member: usize, work: u64) {
        let known = self.done.get(&member).copied().unwrap_or_default();
        let waits = self.waiting.remove(&known);
        self.changes += 1;
        let place = (known.0.max(self.clock) + work, known.1, self.changes);
        self.done.insert(member, place);
        if let Some(waits) = waits {
            self.waiting.insert(place, waits);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection of a client at an address, each by a number.
    fn origin(connection: u64, client: u64, address: u64) -> Origin {
        Origin::new([connection, client, address])
    }

    /// Serves until the light one has had its turn: how many turns others had before.
    fn turns_before_light(
        line: &mut FairLine<&'static str>,
        mut again: impl FnMut(&mut FairLine<&'static str>),
    ) -> usize {
        for turns in 0..10_000 {
            let next = *line.first().unwrap();
            let (mut place, name) = line.take_next().unwrap();
            assert_eq!(name, next);
            line.count_work(&mut place, if name == "light" { 1 } else { 100_000 });
            if name == "light" {
                return turns;
            }
            again(line);
        }
        panic!("it never has its turn")
    }

    #[test]
    fn who_asks_for_little_waits_for_one_turn_of_each_other_client() {
        let mut line = FairLine::default();
        for connection in 0..500 {
            for client in 0..3 {
                line.add(origin(1000 * client + connection, client, 1), 0, "heavy");
            }
        }
        line.add(origin(9, 9, 1), 0, "light");
        assert_eq!(turns_before_light(&mut line, |_| ()), 3);
        // Each of its calls, whatever the others ask for meanwhile, and also from another address.
        for (client, address, before) in [(9, 1, 3), (9, 2, 1)] {
            line.add(origin(9, client, address), 0, "light");
            let mut connection = 10_000;
            let turns = turns_before_light(&mut line, |line| {
                connection += 1;
                line.add(origin(connection, connection % 3, 1), 0, "heavy");
            });
            assert!(turns <= before, "{turns}");
        }
    }

    #[test]
    fn who_keeps_something_does_not_wait_for_all_at_his_address_who_keep_nothing() {
        for names in [1, 500] {
            let mut line = FairLine::default();
            for connection in 0..2000 {
                line.add(origin(connection, connection % names, 1), 20_000, "heavy");
            }
            line.add_keeping(origin(9, 0, 1), 20_000, Keeps(1), "light");
            assert_eq!(turns_before_light(&mut line, |_| ()), 1, "{names} names");
        }
    }

    #[test]
    fn clients_that_always_change_their_names_do_not_keep_others_waiting() {
        let mut line = FairLine::default();
        let mut number = 100;
        let mut stranger = |line: &mut FairLine<&'static str>| {
            number += 1;
            line.add(origin(number, number, 1), 0, "stranger");
        };
        (0..50).for_each(|_| stranger(&mut line));
        line.add(origin(1, 1, 1), 0, "light");
        assert!(turns_before_light(&mut line, &mut stranger) <= 50);
        line.add(origin(1, 1, 2), 0, "light");
        assert!(turns_before_light(&mut line, stranger) <= 1, "from another address");
    }

    #[test]
    fn who_asks_for_little_waits_for_one_turn_of_all_who_ask_for_much_whatever_they_call_themselves() {
        let (mut line, mut number) = (FairLine::default(), 0);
        for _ in 0..200 {
            number += 1;
            line.add(origin(number, number, 1), 10_000, "heavy");
        }
        // Each of its calls, whether the others keep their names or not.
        for call in 0..2_000 {
            line.add(origin(1_000, 1_000, 1), 1, "light");
            let turns = turns_before_light(&mut line, |line| {
                number += 1;
                let name = if call % 2 == 0 { number % 200 } else { number };
                line.add(origin(number, name, 1), 10_000, "heavy");
            });
            assert!(turns <= 1, "{turns}");
        }
        assert_eq!(line.len(), 200);
        // Nor do these wait for ever beside little requests without end.
        let mut light_turn = || {
            number += 1;
            line.add(origin(number, number, 1), 1, "light");
            turns_before_light(&mut line, |_| ())
        };
        assert!((0..200_000).any(|_| light_turn() > 0));
    }

    #[test]
    fn what_turns_out_to_be_much_goes_on_among_those_who_ask_for_much() {
        let mut line = FairLine::default();
        for number in 0..200 {
            line.add(origin(number, number, 1), 0, "seemed light");
        }
        // The first of them have their second turns before the last have their first.
        for _ in 0..500 {
            let (mut place, name) = line.take_next().unwrap();
            line.count_work(&mut place, 10_000);
            line.put_back(place, name);
        }
        line.add(origin(1_000, 1_000, 1), 1, "light");
        assert!(turns_before_light(&mut line, |_| ()) <= 1);
    }

    #[test]
    fn who_leaves_is_not_next() {
        let mut line = FairLine::default();
        let [first, second] = ["first", "second"].map(|name| line.add(origin(1, 1, 1), 0, name));
        line.add(origin(2, 2, 2), 0, "third");
        assert_eq!((line.remove(first), line.remove(first), line.len()), (Some("first"), None, 2));
        assert_eq!(line.take_next().unwrap().1, "second");
        assert_eq!((line.remove(second), line.take_next().unwrap().1), (None, "third"));
        assert!(line.is_empty());
    }

    #[test]
    fn who_was_served_at_once_has_had_his_turn() {
        let (mut line, heavy, light) = (FairLine::default(), origin(1, 1, 1), origin(2, 2, 2));
        let mut place = line.pass(heavy);
        line.count_work(&mut place, 100);
        line.add(heavy, 0, "heavy");
        line.add(light, 0, "light");
        assert_eq!(line.take_next().unwrap().1, "light");
    }

    #[test]
    fn who_had_much_long_ago_is_not_kept_waiting_for_it() {
        let mut line = FairLine::default();
        let (early, late) = (origin(1, 1, 1), origin(2, 2, 1));
        for who in [early, late] {
            line.add(who, 0, "heavy");
            for _ in 0..1000 {
                let (mut place, name) = line.take_next().unwrap();
                line.count_work(&mut place, 100_000);
                line.put_back(place, name);
            }
            if who == early {
                line.take_next().unwrap();
                assert!(line.is_empty());
            }
        }
        line.add(early, 0, "light");
        assert!(turns_before_light(&mut line, |line| _ = line.add(late, 0, "heavy")) <= 2);
    }
}
