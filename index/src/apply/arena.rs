//! Collection whose values are addressed by 32-bit numbers. The number of a removed value is reused.

use std::ops::{Index, IndexMut};

/// Values by number. Indexing panics if the number is free.
pub(crate) struct Arena<T> {
    values: Vec<Option<T>>,
    free: Vec<u32>,
}

impl<T> Default for Arena<T> {
    fn default() -> Self {
        Self { values: Vec::new(), free: Vec::new() }
    }
}

impl<T> Arena<T> {
    /// Number that the next [`Arena::insert`] assigns; `None` if all 32-bit numbers are in use. `u32::MAX` is never
    /// assigned, so that the count of the values fits into 32 bits too.
    pub(crate) fn next_number(&self) -> Option<u32> {
        match self.free.last() {
            Some(&number) => Some(number),
            None => u32::try_from(self.values.len()).ok().filter(|&number| number < u32::MAX),
        }
    }

    /// Adds a value and returns its number. Drops it if all numbers are in use.
    pub(crate) fn insert(&mut self, value: T) -> Option<u32> {
        let number = self.next_number()?;
        match self.free.pop() {
            Some(_) => self.values[number as usize] = Some(value),
            None => self.values.push(Some(value)),
        }
        Some(number)
    }

    pub(crate) fn remove(&mut self, number: u32) -> Option<T> {
        let value = self.values.get_mut(number as usize)?.take()?;
        self.free.push(number);
        Some(value)
    }

    pub(crate) fn get(&self, number: u32) -> Option<&T> {
        self.values.get(number as usize)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, number: u32) -> Option<&mut T> {
        self.values.get_mut(number as usize)?.as_mut()
    }

    /// Iterates over values with their numbers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        (0u32..).zip(&self.values).filter_map(|(number, value)| Some((number, value.as_ref()?)))
    }

    /// Iterates over the values.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.values.iter_mut().flatten()
    }

    /// Converts all values. The result is indexed by number, and has `None` for free numbers.
    pub(crate) fn map_by_number<U>(&self, convert: impl Fn(&T) -> U) -> Vec<Option<U>> {
        self.values.iter().map(|value| value.as_ref().map(&convert)).collect()
    }
}

impl<T> Index<u32> for Arena<T> {
    type Output = T;

    #[expect(clippy::panic, reason = "numbers come from this arena; a free one is a bug")]
    fn index(&self, number: u32) -> &T {
        self.get(number).unwrap_or_else(|| panic!("number {number} of {} is free", self.values.len()))
    }
}

impl<T> IndexMut<u32> for Arena<T> {
    #[expect(clippy::panic, reason = "numbers come from this arena; a free one is a bug")]
    fn index_mut(&mut self, number: u32) -> &mut T {
        let len = self.values.len();
        self.get_mut(number).unwrap_or_else(|| panic!("number {number} of {len} is free"))
    }
}
