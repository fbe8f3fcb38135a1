//! Counts the steps of the allocator in tests, which check that the work for one Service does not grow with the
//! cluster. The metrics of informers cannot show that, because the allocator reads its own indexes instead of a cache.

#[cfg(test)]
thread_local! {
    pub static STEPS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts one Service or address that has been examined. It does nothing outside tests.
pub fn count() {
    #[cfg(test)]
    STEPS.set(STEPS.get() + 1);
}
