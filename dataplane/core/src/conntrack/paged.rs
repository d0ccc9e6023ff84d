//! A vector that grows one page at a time. A `Vec` would copy all its elements, which stalls
//! forwarding for tens of milliseconds at a million connections.

use std::ops::{Index, IndexMut};

/// The number of elements per page. A page of connections takes 1 MiB.
const PAGE: usize = 1 << 14;

/// A vector whose elements never move. Pages stay allocated, and are reused.
#[derive(Debug)]
pub(super) struct Paged<T> {
    pages: Vec<Vec<T>>,
    len: usize,
}

impl<T> Default for Paged<T> {
    fn default() -> Self {
        Self {
            pages: Vec::new(),
            len: 0,
        }
    }
}

impl<T> Paged<T> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn get(&self, at: usize) -> Option<&T> {
        self.pages.get(at / PAGE)?.get(at % PAGE)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        self.pages.get_mut(at / PAGE)?.get_mut(at % PAGE)
    }

    pub(super) fn push(&mut self, value: T) {
        if self.len == self.pages.len() * PAGE {
            self.pages.push(Vec::with_capacity(PAGE));
        }
        self.pages[self.len / PAGE].push(value);
        self.len += 1;
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        self.len = self.len.checked_sub(1)?;
        self.pages[self.len / PAGE].pop()
    }
}

impl<T> Index<usize> for Paged<T> {
    type Output = T;

    #[inline]
    fn index(&self, at: usize) -> &T {
        &self.pages[at / PAGE][at % PAGE]
    }
}

impl<T> IndexMut<usize> for Paged<T> {
    #[inline]
    fn index_mut(&mut self, at: usize) -> &mut T {
        &mut self.pages[at / PAGE][at % PAGE]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_stay_in_place_while_it_grows() {
        let mut paged = Paged::default();
        paged.push(0);
        let first = std::ptr::from_ref(&paged[0]);
        for _round in 0..2 {
            (1..=2 * PAGE).for_each(|value| paged.push(value));
            assert!((0..=2 * PAGE).all(|at| paged.get(at) == Some(&at)));
            assert_eq!(paged.get(2 * PAGE + 1), None);
            assert!((1..=2 * PAGE).rev().all(|at| paged.pop() == Some(at)));
        }
        assert_eq!(
            (std::ptr::from_ref(&paged[0]), paged.pages.len()),
            (first, 3)
        );
        assert_eq!([paged.pop(), paged.pop()], [Some(0), None]);
    }
}
