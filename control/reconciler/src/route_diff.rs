//! Computes the difference between two lists of routes.

use std::collections::HashMap;

use crate::options::RouteOptions;

/// The difference between an old and a new list of routes.
pub(crate) struct RouteDiff<'a> {
    /// The number of equal routes at the start of both lists.
    pub(crate) front: usize,
    /// The number of routes that are equal at the end of the old list and the new list. Routes that
    /// are counted in `front` are not counted again.
    pub(crate) back: usize,
    /// The routes that are only in the old list.
    pub(crate) removed: Vec<&'a RouteOptions>,
    /// The routes that are only in the new list.
    pub(crate) added: Vec<&'a RouteOptions>,
}

/// Returns the routes that were removed and added between the lists `old` and `new`. The lists are
/// usually almost equal, so the equal routes at their start and end are skipped by direct
/// comparison, without hashing or copying.
pub(crate) fn diff_routes<'a>(old: &'a [RouteOptions], new: &'a [RouteOptions]) -> RouteDiff<'a> {
    if std::ptr::eq(old, new) {
        return RouteDiff {
            front: old.len(),
            back: 0,
            removed: Vec::new(),
            added: Vec::new(),
        };
    }
    let front = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let (old, new) = (&old[front..], &new[front..]);
    let ends = old.iter().rev().zip(new.iter().rev());
    let back = ends.take_while(|(a, b)| a == b).count();
    let (old, new) = (&old[..old.len() - back], &new[..new.len() - back]);
    let mut left: HashMap<&RouteOptions, usize> = HashMap::new();
    for route in old {
        *left.entry(route).or_default() += 1;
    }
    let mut added = Vec::new();
    for route in new {
        match left.get_mut(route) {
            Some(count) if *count > 0 => *count -= 1,
            _ => added.push(route),
        }
    }
    let mut removed = Vec::new();
    for route in old {
        if let Some(count) = left.get_mut(route).filter(|count| **count > 0) {
            *count -= 1;
            removed.push(route);
        }
    }
    RouteDiff {
        front,
        back,
        removed,
        added,
    }
}
