//! Shares a scan between two threads. The kernel takes microseconds for every attribute, and there can be thousands.

use std::thread;

/// For fewer items, starting a thread takes longer than it saves.
const WORTH_SHARING: usize = 64;

/// Runs both at once, or in turn if no thread can be started.
pub(crate) fn join<A, B: Send>(here: impl FnOnce() -> A, beside: impl Fn() -> B + Sync) -> (A, B) {
    thread::scope(|scope| {
        let other = thread::Builder::new().spawn_scoped(scope, &beside);
        let own = here();
        match other {
            Ok(other) => (own, other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
            Err(_) => (own, beside()),
        }
    })
}

/// Maps the items, in their order.
pub(crate) fn map<T: Sync, R: Send>(items: &[T], read: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let read_all = |items: &[T]| items.iter().map(&read).collect::<Vec<R>>();
    if items.len() < WORTH_SHARING {
        return read_all(items);
    }
    let (first, second) = items.split_at(items.len() / 2);
    let (mut results, rest) = join(|| read_all(first), || read_all(second));
    results.extend(rest);
    results
}

#[cfg(test)]
mod tests {
    #[test]
    fn results_keep_the_order_of_the_items() {
        for length in [0, 1, super::WORTH_SHARING, 1001] {
            let items: Vec<usize> = (0..length).collect();
            assert_eq!(super::map(&items, |item| *item), items);
        }
    }
}
