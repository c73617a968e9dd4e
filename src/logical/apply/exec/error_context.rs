//! Error context: the table, column and value that were being applied when an error was raised.
//!
//! PostgreSQL's errors do not identify the change that caused them, and a caught error lacks the server's CONTEXT. The
//! context is therefore recorded while the error unwinds, which costs nothing when there is no error.

use std::cell::RefCell;

thread_local! {
    static CONTEXT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Longest part of a value that is shown, in characters.
const MAX_SHOWN_CHARS: usize = 100;

/// A guard that records the context if an error unwinds through it.
pub(super) struct ContextGuard<F: Fn() -> String>(pub(super) F);

impl<F: Fn() -> String> Drop for ContextGuard<F> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            CONTEXT.with_borrow_mut(|context| {
                // The innermost context is the most specific.
                if context.is_none() {
                    *context = Some((self.0)());
                }
            });
        }
    }
}

/// Takes the context of the error that was just caught, if a change was being applied.
pub(crate) fn take_context() -> Option<String> {
    CONTEXT.take()
}

/// The beginning of a value, for messages.
pub(super) fn abbreviate(text: &str) -> String {
    let mut characters = text.chars();
    let mut shown: String = characters.by_ref().take(MAX_SHOWN_CHARS).collect();
    if characters.next().is_some() {
        shown.push('…');
    }
    shown
}
