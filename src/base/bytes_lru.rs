//! An LRU cache bounded by total size in bytes instead of entry count.

use std::hash::Hash;

use lru::LruCache;

use crate::memory_budget::CachePool;

/// A single value may use at most the capacity divided by this number.
const MAX_VALUE_DIVISOR: usize = 8;
/// A cache is idle if it has had fewer uses than its values divided by this number.
const IDLE_USE_DIVISOR: usize = 16;
/// An idle cache stays as it is unless it has more than its capacity divided by this number.
const IDLE_BYTES_DIVISOR: usize = 16;

/// An LRU cache with a capacity in bytes.
#[derive(Debug)]
pub struct BytesLru<K: Hash + Eq, V> {
    values: LruCache<K, (V, usize)>,
    bytes: usize,
    max: usize,
    value_bytes_max: usize,
    /// The reads and writes since the last call of [`Self::clear_if_idle`].
    uses: usize,
    pool: Option<&'static CachePool>,
}

impl<K: Hash + Eq, V> Drop for BytesLru<K, V> {
    fn drop(&mut self) {
        self.subtract(self.bytes);
    }
}

impl<K: Hash + Eq, V> BytesLru<K, V> {
    /// Creates a cache of at most `max` bytes.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self {
            values: LruCache::unbounded(),
            bytes: 0,
            max,
            value_bytes_max: max / MAX_VALUE_DIVISOR,
            uses: 0,
            pool: None,
        }
    }

    /// Creates a cache that shares a pool with others, and has at most `max` bytes of it. It can always keep as much as
    /// its largest value takes.
    #[must_use]
    pub fn in_pool(pool: &'static CachePool, max: usize) -> Self {
        let mut cache = Self::new(max.min(pool.bytes_max()));
        cache.pool = Some(pool);
        cache
    }

    /// Like [`Self::in_pool`], but one value may take half of the pool.
    #[must_use]
    pub fn for_few_values(pool: &'static CachePool) -> Self {
        let mut cache = Self::in_pool(pool, usize::MAX);
        cache.value_bytes_max = cache.max / 2;
        cache
    }

    fn subtract(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if let Some(pool) = self.pool {
            pool.give_back(bytes);
        }
    }

    fn is_too_full(&self) -> bool {
        self.bytes > self.max
            || self.bytes > self.value_bytes_max && self.pool.is_some_and(CachePool::is_overdrawn)
    }

    /// Returns a value and marks the value as most recently used.
    pub fn get(&mut self, key: &K) -> Option<&V> {
        self.uses += 1;
        self.values.get(key).map(|(v, _)| v)
    }

    /// Returns a value without changing the eviction order.
    #[must_use]
    pub fn peek(&self, key: &K) -> Option<&V> {
        self.values.peek(key).map(|(v, _)| v)
    }

    /// Inserts a value of size `bytes`. Skips a value that would take too much of the capacity.
    pub fn put(&mut self, key: K, value: V, bytes: usize) {
        if bytes > self.value_bytes_max {
            return;
        }
        self.uses += 1;
        self.bytes += bytes;
        if let Some(pool) = self.pool {
            pool.take(bytes);
        }
        if let Some((_, old)) = self.values.push(key, (value, bytes)) {
            self.subtract(old.1);
        }
        self.evict_while(Self::is_too_full);
    }

    /// Removes a value.
    pub fn remove(&mut self, key: &K) {
        if let Some((_, bytes)) = self.values.pop(key) {
            self.subtract(bytes);
        }
    }

    /// Keeps only the `count` most recently used values.
    pub fn truncate(&mut self, count: usize) {
        self.evict_while(|cache| cache.values.len() > count);
    }

    fn evict_while(&mut self, is_too_full: impl Fn(&Self) -> bool) {
        while is_too_full(self)
            && let Some((_, (_, old))) = self.values.pop_lru()
        {
            self.subtract(old);
        }
    }

    /// Frees a large cache that has hardly been used since the last call. Returns whether it did.
    pub fn clear_if_idle(&mut self) -> bool {
        let uses = std::mem::take(&mut self.uses);
        let is_idle = uses < self.values.len() / IDLE_USE_DIVISOR
            && self.bytes > self.max / IDLE_BYTES_DIVISOR;
        if is_idle {
            self.values = LruCache::unbounded();
            self.subtract(self.bytes);
        }
        is_idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_is_cleared_after_a_period_with_few_uses() {
        let mut cache = BytesLru::new(1000);
        (0..100).for_each(|key| cache.put(key, (), 10));
        assert!(!cache.clear_if_idle());
        (0..10).for_each(|key| assert!(cache.get(&key).is_some()));
        assert!(!cache.clear_if_idle());

        assert!(cache.get(&0).is_some());
        assert!(cache.clear_if_idle());
        assert!(cache.peek(&0).is_none());

        (0..50).for_each(|key| cache.put(key, (), 1));
        assert!(!cache.clear_if_idle() && !cache.clear_if_idle());
    }

    #[test]
    fn the_caches_of_a_pool_share_its_size_and_give_it_back() {
        static POOL: CachePool = CachePool::new(1);
        let value_bytes = POOL.bytes_max() / 64;
        let fill = |cache: &mut BytesLru<u32, ()>| {
            (0..100).for_each(|key| cache.put(key, (), value_bytes));
            cache.values.len()
        };
        let [mut first, mut second] = [(); 2].map(|()| BytesLru::in_pool(&POOL, usize::MAX));
        assert_eq!(fill(&mut first), 64);
        assert_eq!(fill(&mut second), 8);
        assert_eq!(fill(&mut first), 56);
        drop(first);
        assert_eq!(fill(&mut second), 64);
    }

    #[test]
    fn evicts_least_recently_used_when_full() {
        let mut c = BytesLru::new(80);
        for n in 0..8 {
            c.put(n, n, 10);
        }
        assert_eq!(c.get(&0), Some(&0));
        c.put(8, 8, 10);
        assert_eq!((c.peek(&0), c.peek(&1), c.bytes), (Some(&0), None, 80));
        c.put(2, 20, 5);
        assert_eq!((c.peek(&2), c.bytes), (Some(&20), 75));
        c.put(9, 9, 11);
        assert!(c.peek(&9).is_none(), "too large");
    }
}
