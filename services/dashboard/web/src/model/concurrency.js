// Limits how many requests run at once when a page has to ask about many kinds or machines.

/** The service allows a user 256 open requests, which all of the user's tabs share. */
const MAX_CONCURRENT = 8;

/**
 * Calls `work` for each item, a few at a time, until all are done or `signal` is aborted.
 * @template T
 * @param {T[]} items
 * @param {AbortSignal} signal
 * @param {(item: T) => Promise<void>} work
 */
export async function forEachConcurrently(items, signal, work) {
  const queue = items.values();
  const worker = async () => {
    for (const item of queue) {
      if (signal.aborted) return;
      await work(item);
    }
  };
  await Promise.all(Array.from({ length: MAX_CONCURRENT }, worker));
}
