//! The queue between a receiver and an applier: a shared message queue in dynamic shared memory, made by the
//! receiver. Either side notices when the other is gone.
//!
//! Passing a small message costs both sides more than reading it, so messages that arrive in quick succession are
//! batched.

use pgrx::pg_sys;

/// A batch is sent when it reaches this size.
const BATCH_BYTES: usize = 16 * 1024;

/// A larger buffer is freed after use, so that one large message does not hold memory forever.
const MAX_RETAINED_BYTES: usize = 1024 * 1024;

/// The size of each message's length prefix.
const LENGTH: usize = core::mem::size_of::<u32>();

/// The receiver's end.
pub(crate) struct Sender {
    handle: *mut pg_sys::shm_mq_handle,
    segment: *mut pg_sys::dsm_segment,
    /// The pending batch.
    batch: Vec<u8>,
}

/// The applier's end.
pub(crate) struct Receiver {
    handle: *mut pg_sys::shm_mq_handle,
    segment: *mut pg_sys::dsm_segment,
    /// The rest of the current batch, in the queue's memory. Readable until the next receive.
    rest: (*const u8, usize),
}

/// The result of an attempt to send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SendResult {
    Done,
    /// The queue is full. Try again with the same message when the latch is set.
    Full,
    /// The other side is gone.
    Detached,
}

/// The result of an attempt to receive.
pub(crate) enum ReceiveResult<'a> {
    Message(&'a [u8]),
    Empty,
    Detached,
}

/// The server's function that makes this process one end of a queue.
type SetEnd = unsafe fn(*mut pg_sys::shm_mq, *mut pg_sys::PGPROC);

/// A queue's handle, and its segment.
type End = (*mut pg_sys::shm_mq_handle, *mut pg_sys::dsm_segment);

/// Makes a queue of `size` bytes, and returns the number that names it for [`attach`].
fn create(size: usize, set_end: SetEnd) -> (End, u32) {
    // SAFETY: a fresh segment, mapped until it is detached; the queue is initialised before anyone else can know its
    // number.
    unsafe {
        let segment = pg_sys::dsm_create(size, 0);
        pg_sys::dsm_pin_mapping(segment);
        let queue = pg_sys::shm_mq_create(pg_sys::dsm_segment_address(segment), size);
        set_end(queue, pg_sys::MyProc);
        let handle = pg_sys::shm_mq_attach(queue, segment, core::ptr::null_mut());
        ((handle, segment), pg_sys::dsm_segment_handle(segment))
    }
}

/// None if the queue's maker is gone already.
fn attach(number: u32, set_end: SetEnd) -> Option<End> {
    // SAFETY: the segment's content is a queue, since the number came from the process that started this one.
    unsafe {
        let segment = pg_sys::dsm_attach(number);
        if segment.is_null() {
            return None;
        }
        pg_sys::dsm_pin_mapping(segment);
        let queue: *mut pg_sys::shm_mq = pg_sys::dsm_segment_address(segment).cast();
        set_end(queue, pg_sys::MyProc);
        Some((
            pg_sys::shm_mq_attach(queue, segment, core::ptr::null_mut()),
            segment,
        ))
    }
}

impl Sender {
    fn new((handle, segment): End) -> Sender {
        Sender {
            handle,
            segment,
            batch: Vec::with_capacity(2 * BATCH_BYTES),
        }
    }

    /// Makes a queue of `size` bytes with this process as its sender. The number names it for [`Receiver::attach`].
    pub(crate) fn create(size: usize) -> (Sender, u32) {
        let (end, number) = create(size, pg_sys::shm_mq_set_sender);
        (Sender::new(end), number)
    }

    /// Attaches to the queue of [`Receiver::create`]; None if its maker is gone already.
    pub(crate) fn attach(number: u32) -> Option<Sender> {
        attach(number, pg_sys::shm_mq_set_sender).map(Sender::new)
    }

    /// Adds a message to the batch, and sends the batch unless `more` messages follow. After `Full` the message is
    /// still queued: call [`Self::flush`] until it succeeds.
    pub(crate) fn send(&mut self, header: &[u8], payload: &[u8], more: bool) -> SendResult {
        let length = u32::try_from(header.len() + payload.len()).unwrap_or(u32::MAX);
        self.batch.extend_from_slice(&length.to_le_bytes());
        self.batch.extend_from_slice(header);
        self.batch.extend_from_slice(payload);
        if more && self.batch.len() < BATCH_BYTES {
            return SendResult::Done;
        }
        self.flush()
    }

    /// Sends the batch without waiting. After `Full`, call it again when the latch is set, before sending anything
    /// else.
    pub(crate) fn flush(&mut self) -> SendResult {
        if self.batch.is_empty() {
            return SendResult::Done;
        }
        let mut part = pg_sys::shm_mq_iovec {
            data: self.batch.as_ptr().cast(),
            len: self.batch.len(),
        };
        // SAFETY: the handle is attached; the part lives through the call, and the queue copies it. What it could copy of
        // it at an earlier try is the same now. force_flush: the other side reads on.
        match unsafe { pg_sys::shm_mq_sendv(self.handle, &mut part, 1, true, true) } {
            pg_sys::shm_mq_result::SHM_MQ_SUCCESS => {
                self.batch.clear();
                if self.batch.capacity() > MAX_RETAINED_BYTES {
                    self.batch = Vec::new();
                }
                SendResult::Done
            }
            pg_sys::shm_mq_result::SHM_MQ_WOULD_BLOCK => SendResult::Full,
            _ => SendResult::Detached,
        }
    }
}

impl Receiver {
    fn new((handle, segment): End) -> Receiver {
        Receiver {
            handle,
            segment,
            rest: (core::ptr::null(), 0),
        }
    }

    /// Makes a queue of `size` bytes with this process as its receiver. The number names it for [`Sender::attach`].
    pub(crate) fn create(size: usize) -> (Receiver, u32) {
        let (end, number) = create(size, pg_sys::shm_mq_set_receiver);
        (Receiver::new(end), number)
    }

    /// Attaches to the queue of [`Sender::create`]; None if its maker is gone already.
    pub(crate) fn attach(number: u32) -> Option<Receiver> {
        attach(number, pg_sys::shm_mq_set_receiver).map(Receiver::new)
    }

    /// The next message, if there is one; valid until the next call.
    pub(crate) fn take(&mut self) -> ReceiveResult<'_> {
        self.take_up_to(usize::MAX)
    }

    /// As [`Self::take`], but a message of more than `bytes` stays in the queue, which then counts as empty.
    pub(crate) fn take_up_to(&mut self, bytes: usize) -> ReceiveResult<'_> {
        if self.rest.1 == 0 {
            let (mut length, mut data) = (0, core::ptr::null_mut());
            // SAFETY: the handle is attached.
            match unsafe { pg_sys::shm_mq_receive(self.handle, &mut length, &mut data, true) } {
                pg_sys::shm_mq_result::SHM_MQ_SUCCESS => self.rest = (data.cast_const().cast(), length),
                pg_sys::shm_mq_result::SHM_MQ_WOULD_BLOCK => return ReceiveResult::Empty,
                _ => return ReceiveResult::Detached,
            }
        }
        // SAFETY: `data` stays readable until the next receive, which comes only once nothing is left of it.
        let rest = unsafe { core::slice::from_raw_parts(self.rest.0, self.rest.1) };
        let (message, rest) = first(rest);
        if message.len() > bytes {
            return ReceiveResult::Empty;
        }
        self.rest = (rest.as_ptr(), rest.len());
        ReceiveResult::Message(message)
    }
}

/// The first of several messages, and the others.
fn first(messages: &[u8]) -> (&[u8], &[u8]) {
    let split = messages
        .split_first_chunk::<LENGTH>()
        .and_then(|(length, rest)| rest.split_at_checked(u32::from_le_bytes(*length) as usize));
    // A malformed batch is returned whole, so that the applier reports it.
    split.unwrap_or((messages, &[]))
}

impl Drop for Sender {
    fn drop(&mut self) {
        // Received changes are applied even if the connection failed. If the queue is full, they are streamed again.
        self.flush();
        // SAFETY: detached once; detaching the segment notifies the other side.
        unsafe { pg_sys::dsm_detach(self.segment) };
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        // SAFETY: detached once; detaching the segment notifies the other side.
        unsafe { pg_sys::dsm_detach(self.segment) };
    }
}
