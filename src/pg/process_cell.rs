//! Cells for the state of a process that hooks read in every statement.
//!
//! In a shared library, each access to a thread-local calls the dynamic linker. These cells are plain statics, like the
//! server's own variables, and have the same rule: only the main thread uses them. Each access checks that.

use std::cell::{Cell, RefCell};

use super::thread;

/// A static [`Cell`].
pub(crate) struct ProcessCell<T>(Cell<T>);

// SAFETY: every method panics in a helper thread before it touches the value, so only the main thread does.
unsafe impl<T> Sync for ProcessCell<T> {}

impl<T: Copy> ProcessCell<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(Cell::new(value))
    }

    #[inline]
    pub(crate) fn get(&self) -> T {
        thread::assert_main();
        self.0.get()
    }

    #[inline]
    pub(crate) fn set(&self, value: T) {
        self.replace(value);
    }

    #[inline]
    pub(crate) fn replace(&self, value: T) -> T {
        thread::assert_main();
        self.0.replace(value)
    }

    #[inline]
    pub(crate) fn take(&self) -> T
    where
        T: Default,
    {
        self.replace(T::default())
    }
}

/// A static [`RefCell`], with the methods of one that is thread-local.
pub(crate) struct ProcessRefCell<T>(RefCell<T>);

// SAFETY: as for `ProcessCell`.
unsafe impl<T> Sync for ProcessRefCell<T> {}

impl<T> ProcessRefCell<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(RefCell::new(value))
    }

    #[inline(always)]
    pub(crate) fn with_borrow<R>(&self, look: impl FnOnce(&T) -> R) -> R {
        thread::assert_main();
        look(&self.0.borrow())
    }

    #[inline(always)]
    pub(crate) fn with_borrow_mut<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        thread::assert_main();
        change(&mut self.0.borrow_mut())
    }

    #[inline(always)]
    pub(crate) fn set(&self, value: T) {
        thread::assert_main();
        self.0.replace(value);
    }

    #[inline(always)]
    pub(crate) fn take(&self) -> T
    where
        T: Default,
    {
        self.with_borrow_mut(std::mem::take)
    }
}
