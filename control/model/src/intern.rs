//! Interns values that many objects share, to save memory. For example, the pods of a Deployment
//! have the same labels and ports.

use std::cell::RefCell;
use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;

use serde::{Deserialize, Deserializer};

use crate::named_port::NamedPort;
use crate::selector::Labels;

/// The minimum number of interned values that must exist before the unused ones are
/// garbage-collected.
const MIN_COLLECT_SIZE: usize = 1024;

thread_local! {
    /// This thread's pool of interned values. Threads need not share a pool, because after startup
    /// a single thread decodes all objects.
    static POOL: RefCell<InternPool> = RefCell::default();
}

/// Frees this thread's pool. Call it once the thread has finished decoding objects.
pub fn clear_pool() {
    POOL.take();
}

/// The interned values of one thread.
#[derive(Default)]
pub struct InternPool {
    names: InternedSet<str>,
    labels: InternedSet<Labels>,
    ports: InternedSet<Vec<NamedPort>>,
}

/// The interned values of one type, and the number of values that survived the last garbage
/// collection.
pub struct InternedSet<T: ?Sized> {
    all: HashSet<Arc<T>>,
    used: usize,
}

impl<T: ?Sized> Default for InternedSet<T> {
    fn default() -> Self {
        Self {
            all: HashSet::new(),
            used: 0,
        }
    }
}

/// A type whose values can be interned.
pub trait Internable: Hash + Eq + 'static {
    /// Returns the pool's values of this type.
    fn values(pool: &mut InternPool) -> &mut InternedSet<Self>;
}

impl Internable for str {
    fn values(pool: &mut InternPool) -> &mut InternedSet<Self> {
        &mut pool.names
    }
}

impl Internable for Labels {
    fn values(pool: &mut InternPool) -> &mut InternedSet<Self> {
        &mut pool.labels
    }
}

impl Internable for Vec<NamedPort> {
    fn values(pool: &mut InternPool) -> &mut InternedSet<Self> {
        &mut pool.ports
    }
}

/// Interns `value`. If the pool already holds an equal value, that value is returned. Otherwise
/// `value` is added to the pool and returned.
pub fn intern<T: Internable + ?Sized>(value: Arc<T>) -> Arc<T> {
    POOL.with_borrow_mut(|pool| {
        let values = T::values(pool);
        if let Some(known) = values.all.get(&value) {
            return Arc::clone(known);
        }
        if values.all.len() > MIN_COLLECT_SIZE.max(2 * values.used) {
            values.all.retain(|it| Arc::strong_count(it) > 1);
            values.used = values.all.len();
        }
        values.all.insert(Arc::clone(&value));
        value
    })
}

/// Deserializes and interns a value.
pub(crate) fn read<'de, D, T>(from: D) -> Result<Arc<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Internable + ?Sized,
    Arc<T>: Deserialize<'de>,
{
    Arc::deserialize(from).map(intern)
}

/// Deserializes and interns an optional value.
pub(crate) fn read_some<'de, D, T>(from: D) -> Result<Option<Arc<T>>, D::Error>
where
    D: Deserializer<'de>,
    T: Internable + ?Sized,
    Arc<T>: Deserialize<'de>,
{
    Ok(Option::<Arc<T>>::deserialize(from)?.map(intern))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unreferenced_values_are_collected() {
        let value = |number: usize| intern(Arc::<str>::from(format!("value-{number}")));
        let kept: Vec<_> = (0..100).map(value).collect();
        assert!(Arc::ptr_eq(&kept[7], &value(7)));
        for number in 0..100 * MIN_COLLECT_SIZE {
            value(number);
        }
        assert!(Arc::ptr_eq(&kept[7], &value(7)));
        let known = POOL.with_borrow(|pool| pool.names.all.len());
        assert!(known <= 2 * MIN_COLLECT_SIZE, "{known}");
    }
}
