//! The smallest executor. It polls a future only after that was woken, so that a lost wake-up is a failure.

use super::LONG;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Poll, Wake, Waker};

/// `Send`, as executors with several threads want it.
pub(crate) type Task<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

struct Woken(Sender<usize>, usize);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        // Its executor may have ended.
        let _ = self.0.send(self.1);
    }
}

/// Runs futures on this thread, all at once; first in their order.
pub(crate) fn run_all<T>(mut tasks: Vec<Task<'_, T>>) -> Vec<T> {
    let (sender, woken) = channel();
    let waker = |index| Waker::from(Arc::new(Woken(sender.clone(), index)));
    let wakers: Vec<Waker> = (0..tasks.len()).map(waker).collect();
    wakers.iter().for_each(Waker::wake_by_ref);
    let mut results: Vec<Option<T>> = tasks.iter().map(|_| None).collect();
    let mut left = tasks.len();
    while left > 0 {
        let index = woken.recv_timeout(2 * LONG).expect("a future is woken");
        if results[index].is_none()
            && let Poll::Ready(result) =
                tasks[index].as_mut().poll(&mut Context::from_waker(&wakers[index]))
        {
            results[index] = Some(result);
            left -= 1;
        }
    }
    results.into_iter().flatten().collect()
}

pub(crate) fn run<T>(future: impl Future<Output = T> + Send) -> T {
    run_all(vec![Box::pin(future)]).remove(0)
}

/// Runs two at once.
pub(crate) fn run_both<A: Send, B: Send>(
    one: impl Future<Output = A> + Send,
    two: impl Future<Output = B> + Send,
) -> (A, B) {
    let (mut a, mut b) = (None, None);
    run_all(vec![Box::pin(async { a = Some(one.await) }), Box::pin(async { b = Some(two.await) })]);
    (a.unwrap(), b.unwrap())
}

/// Polls a future once, and drops it.
pub(crate) fn at_once<T>(future: impl Future<Output = T>) -> Option<T> {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// Polls a future once; it is to wait.
pub(crate) fn begun<'a, T>(future: impl Future<Output = T> + Send + 'a) -> Task<'a, T> {
    let mut task: Task<'a, T> = Box::pin(future);
    assert!(at_once(&mut task).is_none(), "it waits");
    task
}
