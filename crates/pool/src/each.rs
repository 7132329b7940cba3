//! Work for a few things at a time, which is done even where there are no threads to be had.

/// Does `work` for all items at once; for the last one, and those that get no thread, in this thread.
///
/// # Panics
/// If `work` does.
pub fn each<I: Sync, T: Send>(items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    let Some((last, others)) = items.split_last() else { return Vec::new() };
    std::thread::scope(|scope| {
        let aside = others
            .iter()
            .map(|item| std::thread::Builder::new().spawn_scoped(scope, || work(item)));
        let threads: Vec<_> = aside.collect();
        let last = work(last);
        let done = others.iter().zip(threads).map(|(item, thread)| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            Err(_) => work(item),
        });
        done.chain([last]).collect()
    })
}

/// [`each`] for jobs of different kinds.
pub fn all(jobs: &[&(dyn Fn() + Sync)]) {
    each(jobs, |job| job());
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_work_at_once_and_results_keep_their_order() {
        let barrier = std::sync::Barrier::new(3);
        assert_eq!(super::each(&[1, 2, 3], |item| (barrier.wait(), 2 * item).1), [2, 4, 6]);
    }
}
