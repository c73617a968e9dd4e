//! Parallel workers of the server, each with a queue to their leader.
//!
//! They share the leader's transaction, settings and locks, and may not write. The server raises their errors in the
//! leader, and ends them when the leader's transaction aborts.

use std::ffi::CStr;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pgrx::pg_sys::{self, shm_mq_result};

use super::{latch, server};

const QUEUE_BYTES: usize = 1 << 20;

/// Keys in the table of contents of the shared memory segment.
const HEADER_KEY: u64 = 1;
const TASK_KEY: u64 = 2;
const QUEUES_KEY: u64 = 3;

#[repr(C)]
struct Header {
    next_part: AtomicU32,
    task_bytes: usize,
}

/// Starts up to `workers` parallel workers in this library's `function`, and gives each the `task`. Passes their
/// messages to `on_message` until all have exited, and returns how many were started. Each worker's messages arrive in
/// order, aligned to 8 bytes.
///
/// Call it in a transaction with an active snapshot. `on_message` runs in parallel mode: it may insert rows if the
/// transaction has written before, but cannot update rows or begin a new command.
pub(crate) fn gather(
    function: &CStr,
    workers: usize,
    task: &[u8],
    mut on_message: impl FnMut(&[u8]),
) -> usize {
    // SAFETY: the sequence of access/transam/README.parallel. After an error, the abort destroys the context and leaves
    // parallel mode. A message is valid until its queue is read again.
    unsafe {
        pg_sys::EnterParallelMode();
        let wanted = i32::try_from(workers).unwrap_or(0);
        let context = pg_sys::CreateParallelContext(c"pg_ha".as_ptr(), function.as_ptr(), wanted);
        let mut queues = launch(context, task);
        let started = queues.len();
        while !queues.is_empty() {
            let mut idle = true;
            queues.retain(|queue| {
                let (mut length, mut data) = (0, core::ptr::null_mut());
                let result = pg_sys::shm_mq_receive(*queue, &mut length, &mut data, true);
                idle &= result == shm_mq_result::SHM_MQ_WOULD_BLOCK;
                match result {
                    shm_mq_result::SHM_MQ_SUCCESS if length == 0 => on_message(&[]),
                    shm_mq_result::SHM_MQ_SUCCESS => {
                        on_message(core::slice::from_raw_parts(data.cast(), length));
                    }
                    shm_mq_result::SHM_MQ_WOULD_BLOCK => {}
                    _ => pg_sys::shm_mq_detach(*queue),
                }
                result != shm_mq_result::SHM_MQ_DETACHED
            });
            if idle {
                latch::wait(Duration::from_secs(1));
            }
            server::check_for_interrupts();
        }
        pg_sys::WaitForParallelWorkersToFinish(context);
        pg_sys::DestroyParallelContext(context);
        pg_sys::ExitParallelMode();
        started
    }
}

/// Fills the shared memory and starts the workers. Returns the queues of those that were started.
///
/// # Safety
/// The context is new.
unsafe fn launch(context: *mut pg_sys::ParallelContext, task: &[u8]) -> Vec<*mut pg_sys::shm_mq_handle> {
    let count = |workers: i32| usize::try_from(workers).unwrap_or(0);
    // SAFETY: each chunk is allocated with the size that was estimated for it, and filled before a worker exists.
    unsafe {
        let chunks = [
            (HEADER_KEY, size_of::<Header>()),
            (TASK_KEY, task.len()),
            (QUEUES_KEY, count((*context).nworkers) * QUEUE_BYTES),
        ];
        for (_, bytes) in chunks {
            (*context).estimator.space_for_chunks += bytes.next_multiple_of(pg_sys::ALIGNOF_BUFFER as usize);
            (*context).estimator.number_of_keys += 1;
        }
        // Without a free segment this uses private memory, and sets the number of workers to 0.
        pg_sys::InitializeParallelDSM(context);
        let [header, shared_task, memory] = chunks.map(|(key, bytes)| {
            let chunk = pg_sys::shm_toc_allocate((*context).toc, bytes);
            pg_sys::shm_toc_insert((*context).toc, key, chunk);
            chunk
        });
        header.cast::<Header>().write(Header {
            next_part: AtomicU32::new(0),
            task_bytes: task.len(),
        });
        core::ptr::copy_nonoverlapping(task.as_ptr(), shared_task.cast(), task.len());
        let create = |number: usize| {
            let queue = pg_sys::shm_mq_create(memory.byte_add(number * QUEUE_BYTES), QUEUE_BYTES);
            pg_sys::shm_mq_set_receiver(queue, pg_sys::MyProc);
            queue
        };
        let queues: Vec<_> = (0..count((*context).nworkers)).map(create).collect();
        pg_sys::LaunchParallelWorkers(context);
        // With its worker's handle, a queue also notices a worker that exits before it attaches.
        let attach = |(number, queue)| {
            pg_sys::shm_mq_attach(queue, (*context).seg, (*(*context).worker.add(number)).bgwhandle)
        };
        let launched = count((*context).nworkers_launched);
        queues
            .into_iter()
            .enumerate()
            .take(launched)
            .map(attach)
            .collect()
    }
}

/// A parallel worker's side of [`gather`].
pub(crate) struct ParallelWorker {
    header: &'static Header,
    pub(crate) task: &'static [u8],
    queue: *mut pg_sys::shm_mq_handle,
}

impl ParallelWorker {
    /// # Safety
    /// Once, with the arguments of the entry point of a worker that [`gather`] started.
    pub(crate) unsafe fn attach(
        segment: *mut pg_sys::dsm_segment,
        toc: *mut pg_sys::shm_toc,
    ) -> ParallelWorker {
        // SAFETY: `launch` has filled the chunks, with a queue for each worker number. The segment stays mapped until
        // this process exits, which also detaches the queue.
        unsafe {
            let chunk = |key| pg_sys::shm_toc_lookup(toc, key, false);
            let header = &*chunk(HEADER_KEY).cast::<Header>();
            let queue = chunk(QUEUES_KEY)
                .byte_add(pg_sys::ParallelWorkerNumber as usize * QUEUE_BYTES)
                .cast();
            pg_sys::shm_mq_set_sender(queue, pg_sys::MyProc);
            ParallelWorker {
                header,
                task: core::slice::from_raw_parts(chunk(TASK_KEY).cast(), header.task_bytes),
                queue: pg_sys::shm_mq_attach(queue, segment, core::ptr::null_mut()),
            }
        }
    }

    /// A number that no other worker gets, counting from 0.
    pub(crate) fn claim_part(&self) -> u32 {
        self.header.next_part.fetch_add(1, Relaxed)
    }

    /// Sends a message to the leader, and waits while the queue is full. Exits if the leader has aborted.
    pub(crate) fn send(&self, message: &[u8]) {
        // SAFETY: the queue is attached, and copies the message.
        let result =
            unsafe { pg_sys::shm_mq_send(self.queue, message.len(), message.as_ptr().cast(), false, true) };
        if result != shm_mq_result::SHM_MQ_SUCCESS {
            super::bgworker::exit(1);
        }
    }
}
