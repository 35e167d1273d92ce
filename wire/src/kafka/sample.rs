//! Random messages that are valid in a version, from a seed. For tests and fuzzers only (feature `sample`).

use bytes::Bytes;

use super::message::{Form, Nullable};
use super::types::{Float64, Str, Uuid};
use super::writer::Records;

/// A random number generator (splitmix64) with what the samples need to remember.
#[derive(Clone, Debug)]
pub struct Dice {
    state: u64,
    /// Whether the field being sampled may be null.
    pub nulls: bool,
    stretch: Option<Stretch>,
}

/// A message in which one array is as long as fits, while all others have one element: what takes longest to go through.
#[derive(Clone, Copy, Debug)]
pub struct Stretch {
    /// Which array, in the order in which they begin. Its elements have numbers and names of their own.
    pub array: usize,
    /// Memory that elements and texts may take.
    pub bytes: usize,
    /// Bytes of a text, at least.
    pub text_bytes: usize,
    /// All numbers outside of the array.
    pub outside: i8,
    is_hollow: bool,
    begun: usize,
    /// Of the element of the long array, from 1; outside of it 0.
    element: u64,
}

impl Stretch {
    /// As the fields say.
    pub fn new(array: usize, bytes: usize, text_bytes: usize, outside: i8) -> Self {
        Self { array, bytes, text_bytes, outside, is_hollow: false, begun: 0, element: 0 }
    }

    /// Whether the arrays inside of the long one are empty.
    #[must_use]
    pub fn hollow(self, is_hollow: bool) -> Self {
        Self { is_hollow, ..self }
    }

    fn number(&self) -> i64 {
        if self.element > 0 { self.element as i64 } else { self.outside.into() }
    }

    /// An array begins; whether it is the long one.
    fn begin(&mut self) -> bool {
        self.begun += 1;
        self.begun == self.array + 1
    }

    fn text(&mut self) -> String {
        let name = format!("t{}", self.element);
        let text = "x".repeat(self.text_bytes.saturating_sub(name.len())) + &name;
        self.bytes = self.bytes.saturating_sub(text.len());
        text
    }
}

impl Dice {
    /// The same seed gives the same numbers.
    pub fn new(seed: u64) -> Self {
        Self { state: seed, nulls: false, stretch: None }
    }

    /// Makes messages as this says.
    pub fn stretched(stretch: Stretch) -> Self {
        Self { stretch: Some(stretch), ..Self::new(0) }
    }

    /// Arrays that a stretched message had so far.
    pub fn arrays(&self) -> usize {
        self.stretch.map_or(0, |stretch| stretch.begun)
    }

    /// The next number.
    pub fn roll(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `limit`, which is at least 1.
    pub fn below(&mut self, limit: usize) -> usize {
        (self.roll() % limit as u64) as usize
    }

    /// Mostly short, now and then long enough for a varint of two bytes.
    fn len(&mut self) -> usize {
        let limit = if self.below(8) == 0 { 300 } else { 12 };
        self.below(limit)
    }
}

/// A type of which random values can be made.
pub trait Sample: Sized {
    /// A value that is valid in `form`.
    fn sample(dice: &mut Dice, form: Form) -> Self;
}

macro_rules! integer_samples {
    ($($ty:ty)*) => { $(
        impl Sample for $ty {
            fn sample(dice: &mut Dice, _: Form) -> Self {
                if let Some(stretch) = &dice.stretch {
                    return stretch.number() as $ty;
                }
                match dice.below(6) {
                    0 => 0,
                    1 => -1,
                    2 => <$ty>::MAX,
                    3 => <$ty>::MIN,
                    _ => dice.roll() as $ty,
                }
            }
        }
    )* };
}

integer_samples! { i8 i16 i32 i64 }

impl Sample for u16 {
    fn sample(dice: &mut Dice, form: Form) -> Self {
        i16::sample(dice, form) as u16
    }
}

impl Sample for Float64 {
    fn sample(dice: &mut Dice, form: Form) -> Self {
        // Never a NaN, which another codec could not compare.
        Self(i32::sample(dice, form).into())
    }
}

impl Sample for bool {
    fn sample(dice: &mut Dice, _: Form) -> Self {
        match &dice.stretch {
            Some(stretch) => stretch.number() & 1 == 1,
            None => dice.below(2) == 1,
        }
    }
}

impl Sample for Uuid {
    fn sample(dice: &mut Dice, _: Form) -> Self {
        if dice.stretch.is_some() {
            // What has an id and a name is looked for by its name.
            return Self::ZERO;
        }
        let mut id = [0; 16];
        id[..8].copy_from_slice(&dice.roll().to_be_bytes());
        id[8..].copy_from_slice(&dice.roll().to_be_bytes());
        Self(id)
    }
}

impl Sample for Str {
    fn sample(dice: &mut Dice, _: Form) -> Self {
        const LETTERS: [char; 6] = ['a', 'Z', '0', '-', 'é', '語'];
        if let Some(stretch) = &mut dice.stretch {
            return stretch.text().into();
        }
        (0..dice.len()).map(|_| LETTERS[dice.below(LETTERS.len())]).collect::<String>().into()
    }
}

impl Sample for Bytes {
    fn sample(dice: &mut Dice, _: Form) -> Self {
        if dice.stretch.is_some() {
            return Self::from_static(&[0; 24]);
        }
        (0..dice.len()).map(|_| dice.roll() as u8).collect()
    }
}

impl Sample for Records {
    fn sample(dice: &mut Dice, form: Form) -> Self {
        if dice.below(4) == 0 {
            return Self::Null;
        }
        let bytes = Bytes::sample(dice, form);
        // One slice or none, as a reader would give it back.
        Self::Bytes(if bytes.is_empty() { Vec::new() } else { vec![bytes] })
    }
}

impl<T: Sample> Sample for Vec<T> {
    fn sample(dice: &mut Dice, form: Form) -> Self {
        let Some(stretch) = &mut dice.stretch else {
            return (0..dice.below(4)).map(|_| T::sample(dice, form)).collect();
        };
        let is_long = stretch.begin();
        let mut all = Vec::new();
        if stretch.is_hollow && stretch.element > 0 {
            return all;
        }
        loop {
            if let Some(stretch) = dice.stretch.as_mut().filter(|_| is_long) {
                stretch.element += 1;
            }
            all.push(T::sample(dice, form));
            let Some(stretch) = &mut dice.stretch else { return all };
            stretch.bytes = stretch.bytes.saturating_sub(size_of::<T>());
            // As large again as this one was, texts included.
            if !is_long || stretch.bytes < size_of::<T>() + stretch.text_bytes {
                if is_long {
                    stretch.element = 0;
                }
                return all;
            }
        }
    }
}

impl<T: Sample + Nullable> Sample for Option<T> {
    fn sample(dice: &mut Dice, form: Form) -> Self {
        if dice.nulls && dice.stretch.is_none() && dice.below(3) == 0 {
            None
        } else {
            Some(T::sample(dice, form))
        }
    }
}
