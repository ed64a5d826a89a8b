//! Decides which objects of one kind fit the limits per object and per namespace.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::object::{ObjectName, Objects};

/// A limit on one countable aspect of the size of Kubernetes objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limit {
    /// The plural noun that problem reports use for the items that this limit counts.
    pub(super) unit: &'static str,
    pub(super) per_object: usize,
    pub(super) per_namespace: usize,
}

/// A kind of Kubernetes object that is subject to `N` size limits.
pub(super) trait Limited<const N: usize>: PartialEq {
    const LIMITS: [Limit; N];

    /// Returns the creation time in Unix seconds, or `None` if it is unknown.
    fn created(&self) -> Option<i64>;

    /// Returns the replacement to use if this object is rejected for exceeding a size limit. The
    /// replacement must count as zero towards every limit.
    fn refused(&self, cause: String) -> Self;
}

/// An object's claim to its namespace's limits. Objects are admitted in this order, then by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// The object was admitted, and has not grown.
    Kept,
    /// The object was admitted at a smaller size.
    Grown,
    /// The object is new, or was refused.
    Waiting,
}

impl Standing {
    /// Compares an object's `sizes` with those that it `held`, which are zero unless it was admitted.
    pub(super) fn of<const N: usize>(held: [usize; N], sizes: [usize; N]) -> Self {
        if held == [0; N] {
            Self::Waiting
        } else if sizes.iter().zip(&held).any(|(size, held)| size > held) {
            Self::Grown
        } else {
            Self::Kept
        }
    }
}

/// An object that exceeds no per-object limit.
#[derive(Debug)]
struct Candidate<V, const N: usize> {
    object: Arc<V>,
    sizes: [usize; N],
    is_admitted: bool,
}

impl<V, const N: usize> Candidate<V, N> {
    const fn held(&self) -> [usize; N] {
        if self.is_admitted { self.sizes } else { [0; N] }
    }
}

/// The size accounting for one kind of Kubernetes object. It tracks the sizes of each object and
/// the total sizes in each namespace.
#[derive(Debug)]
pub(super) struct Quota<V, const N: usize> {
    candidates: BTreeMap<ObjectName, Candidate<V, N>>,
    /// The sizes that the changed objects held when `decide` was last called.
    held: HashMap<ObjectName, [usize; N]>,
    /// The total sizes of the objects in `candidates`, by namespace.
    totals: HashMap<Arc<str>, [usize; N]>,
    /// The namespaces whose total sizes exceeded a limit when `decide` was last called.
    exceeded: BTreeSet<Arc<str>>,
    /// The namespaces whose objects have changed since `decide` was last called.
    changed: BTreeSet<Arc<str>>,
    admitted: Objects<ObjectName, V>,
}

impl<V, const N: usize> Default for Quota<V, N> {
    fn default() -> Self {
        Self {
            candidates: BTreeMap::new(),
            held: HashMap::new(),
            totals: HashMap::new(),
            exceeded: BTreeSet::new(),
            changed: BTreeSet::new(),
            admitted: Objects::new(),
        }
    }
}

impl<V: Limited<N>, const N: usize> Quota<V, N> {
    /// Adds or replaces the object `name` and records its sizes. If `object` is `None`, removes the
    /// object instead.
    pub(super) fn set(&mut self, name: &ObjectName, object: Option<(&Arc<V>, [usize; N])>) {
        let namespace = &name.namespace;
        self.changed.insert(Arc::clone(namespace));
        let total = self.totals.entry(Arc::clone(namespace)).or_insert([0; N]);
        let old = self.candidates.remove(name);
        if let Some(old) = &old {
            *total = std::array::from_fn(|index| total[index] - old.sizes[index]);
        }
        let held = old.map_or([0; N], |it| it.held());
        self.held.entry(name.clone()).or_insert(held);
        let Some((object, sizes)) = object else {
            self.admitted.remove(name);
            return;
        };
        let admitted = if let Some(limit) = first_exceeded(V::LIMITS, sizes, |it| it.per_object) {
            let cause = format!("it has more than {} {}", limit.per_object, limit.unit);
            Arc::new(object.refused(cause))
        } else {
            *total = sum(*total, sizes);
            let candidate = Candidate {
                object: Arc::clone(object),
                sizes,
                is_admitted: true,
            };
            self.candidates.insert(name.clone(), candidate);
            Arc::clone(object)
        };
        put(&mut self.admitted, name, admitted);
    }

    /// Applies the per-namespace size limits and returns all objects. Each object that was rejected
    /// is replaced by a version of size zero. A namespace is evaluated again only if its objects
    /// have changed and it exceeds, or previously exceeded, a limit.
    pub(super) fn decide(&mut self) -> &Objects<ObjectName, V> {
        for namespace in std::mem::take(&mut self.changed) {
            let total = self.totals.get(&namespace).copied().unwrap_or([0; N]);
            let is_exceeded = first_exceeded(V::LIMITS, total, |it| it.per_namespace).is_some();
            if self.exceeded.remove(&namespace) || is_exceeded {
                self.admit(&namespace);
            }
            if is_exceeded {
                self.exceeded.insert(namespace);
            } else if total == [0; N] {
                self.totals.remove(&namespace);
            }
        }
        self.held = HashMap::new();
        &self.admitted
    }

    /// Admits the objects of `namespace` by their [`Standing`]. An object is rejected if adding it
    /// to the objects admitted so far would exceed a per-namespace size limit.
    fn admit(&mut self, namespace: &Arc<str>) {
        let first = ObjectName {
            namespace: Arc::clone(namespace),
            name: Arc::default(),
        };
        let objects = self.candidates.range_mut(first..);
        let objects = objects.take_while(|(name, _)| name.namespace == *namespace);
        let mut objects: Vec<_> = objects.collect();
        // The stable sort breaks ties by name.
        objects.sort_by_cached_key(|(name, it)| {
            let held = self.held.get(*name).copied().unwrap_or_else(|| it.held());
            (Standing::of(held, it.sizes), it.object.created())
        });
        let mut used = [0; N];
        for (name, candidate) in objects {
            let total = sum(used, candidate.sizes);
            let exceeded = first_exceeded(V::LIMITS, total, |it| it.per_namespace);
            candidate.is_admitted = exceeded.is_none();
            let object = &candidate.object;
            let admitted = if let Some(limit) = exceeded {
                Arc::new(object.refused(format!(
                    "its namespace would have more than {} {}",
                    limit.per_namespace, limit.unit
                )))
            } else {
                used = total;
                Arc::clone(object)
            };
            put(&mut self.admitted, name, admitted);
        }
    }
}

fn sum<const N: usize>(one: [usize; N], other: [usize; N]) -> [usize; N] {
    std::array::from_fn(|index| one[index] + other[index])
}

fn first_exceeded<const N: usize>(
    limits: [Limit; N],
    sizes: [usize; N],
    maximum: fn(&Limit) -> usize,
) -> Option<Limit> {
    let mut all = limits.into_iter().zip(sizes);
    all.find_map(|(limit, size)| (size > maximum(&limit)).then_some(limit))
}

/// Inserts `object` into the map `all`, unless an equal object is already stored under `name`.
/// Skipping the insertion lets the map keep sharing memory with its clones.
pub(super) fn put<V: PartialEq>(
    all: &mut Objects<ObjectName, V>,
    name: &ObjectName,
    object: Arc<V>,
) {
    let is_same = |stored: &Arc<V>| Arc::ptr_eq(stored, &object) || *stored == object;
    if !all.get(name).is_some_and(is_same) {
        all.insert(name.clone(), object);
    }
}
