//! Metrics that exist once for each value of their labels, such as one counter for each member.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A set of metrics of one type, keyed by their labels. Each is created on first use.
///
/// NB: Every lookup takes a lock, so hot paths should cache the returned metric. The labels must
/// come from a bounded set, because a metric is never deleted.
#[derive(Debug)]
pub struct Family<K, M>(Mutex<BTreeMap<K, Arc<M>>>);

impl<K, M> Default for Family<K, M> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Clone, M: Default> Family<K, M> {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<K, Arc<M>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn of(&self, labels: K) -> Arc<M> {
        self.lock().entry(labels).or_default().clone()
    }

    /// Returns the metric with these labels, without creating it.
    pub fn get(&self, labels: &K) -> Option<Arc<M>> {
        self.lock().get(labels).cloned()
    }

    /// Returns all metrics, ordered by their labels.
    pub fn all(&self) -> Vec<(K, Arc<M>)> {
        self.lock().iter().map(|(labels, metric)| (labels.clone(), metric.clone())).collect()
    }
}
