//! Reference-counted set elements.

use std::collections::HashMap;

use super::set::{Element, Elements};

/// A set of reference-counted nftables elements. An element stays until its last reference is
/// removed.
#[derive(Debug, Default)]
pub struct RefCountedSet {
    elements: Elements,
    /// For each element that has more than one reference, the number of references beyond the
    /// first. Few elements have more than one.
    extra_refs: HashMap<Element, u32>,
}

impl RefCountedSet {
    /// Returns the elements that have at least one reference.
    pub fn elements(&self) -> &Elements {
        &self.elements
    }

    /// Adds a reference to `element`, inserting it if it is new.
    pub fn add(&mut self, element: &Element) {
        if self.elements.insert(element.clone()).is_some() {
            *self.extra_refs.entry(element.clone()).or_default() += 1;
        }
    }

    /// Drops a reference to `element`. Removes the element if that was its last reference.
    pub fn remove(&mut self, element: &Element) {
        match self.extra_refs.get_mut(element) {
            Some(more) if *more > 1 => *more -= 1,
            Some(_) => {
                self.extra_refs.remove(element);
            }
            None => {
                self.elements.remove(element);
            }
        }
    }
}
