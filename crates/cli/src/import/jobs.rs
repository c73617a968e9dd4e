//! Jobs: work on several tables or indexes at a time, each in a thread with sessions of its own.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use crate::terminal::error::{Error, Result};
use crate::terminal::output::Progress;

/// How many workers there are for this many items. The host is most likely a member, or like one.
pub(crate) fn workers(items: usize) -> usize {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    processors.clamp(2, 4).min(items)
}

/// Gives each item, in order, to the next free worker. After an error no further item is begun.
pub(crate) fn run<W: Send, T: Sync>(
    label: &str,
    workers: &mut [W],
    items: &[T],
    work: impl Fn(&W, &T) -> Result<()> + Sync,
) -> Result<()> {
    run_with_detail(label, workers, items, work, String::new)
}

/// The same, and the progress ends with `detail`.
pub(crate) fn run_with_detail<W: Send, T: Sync>(
    label: &str,
    workers: &mut [W],
    items: &[T],
    work: impl Fn(&W, &T) -> Result<()> + Sync,
    detail: impl Fn() -> String,
) -> Result<()> {
    let next = AtomicUsize::new(0);
    let (sender, finished) = mpsc::channel();
    let serve = |worker: &mut W, sender: Sender<()>| {
        while let Some(item) = items.get(next.fetch_add(1, SeqCst)) {
            work(worker, item).inspect_err(|_| next.store(items.len(), SeqCst))?;
            let _unwatched = sender.send(());
        }
        Ok(())
    };
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for worker in workers {
            let sender = sender.clone();
            threads.push(scope.spawn(|| serve(worker, sender)));
        }
        drop(sender);
        let mut progress = Progress::new(label);
        let mut done = 0_u32;
        loop {
            match finished.recv_timeout(Duration::from_secs(1)) {
                Ok(()) => done += 1,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            let percent = 100.0 * f64::from(done) / items.len() as f64;
            progress.update(Some(percent), &format!("{done} of {}{}", items.len(), detail()));
        }
        threads
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(Error::new("a job has crashed")))
            })
            .fold(Ok(()), Result::and)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_item_is_done_once_and_an_error_ends_the_work() {
        let sum = AtomicUsize::new(0);
        let items: Vec<usize> = (1..=100).collect();
        run("test", &mut [(); 3], &items, |(), item| {
            sum.fetch_add(*item, SeqCst);
            Ok(())
        })
        .unwrap();
        assert_eq!(sum.swap(0, SeqCst), 5050);
        let outcome = run("test", &mut [()], &items, |(), item| {
            sum.fetch_add(*item, SeqCst);
            if *item == 3 {
                Err(Error::new("third"))
            } else {
                Ok(())
            }
        });
        assert_eq!(outcome.unwrap_err().message, "third");
        assert_eq!(sum.into_inner(), 6);
    }
}
