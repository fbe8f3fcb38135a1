//! Shares a scan between two threads. The kernel takes microseconds for every attribute, and there can be thousands.

use std::sync::Mutex;
use std::thread;

/// For fewer items, starting a thread takes longer than it saves.
const MIN_PARALLEL_ITEMS: usize = 64;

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
    if items.len() < MIN_PARALLEL_ITEMS {
        return read_all(items);
    }
    // The threads share a queue of chunks, since one of them may get less processor time.
    let pieces = Mutex::new(items.chunks(MIN_PARALLEL_ITEMS / 2).enumerate());
    let work = || {
        let next = || pieces.lock().ok()?.next();
        std::iter::from_fn(next).map(|(at, piece)| (at, read_all(piece))).collect::<Vec<_>>()
    };
    let (mut done, rest) = join(work, work);
    done.extend(rest);
    done.sort_unstable_by_key(|(at, _)| *at);
    done.into_iter().flat_map(|(_, results)| results).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn results_keep_the_order_of_the_items() {
        for length in [0, 1, super::MIN_PARALLEL_ITEMS, 1001] {
            let items: Vec<usize> = (0..length).collect();
            assert_eq!(super::map(&items, |item| *item), items);
        }
    }
}
