//! The callbacks of the output plugin, and the reading of rows and catalogs they need.
//!
//! Logical decoding calls these in the walsender, in WAL order, a transaction at a time. They only move data between
//! PostgreSQL's structures and [`super::session::Session`], which decides what is sent.
#![allow(unsafe_code)]

mod preimage;
mod relay;
mod streaming;
mod tuple;
mod two_phase;

use core::ffi::CStr;
use std::collections::{HashMap, HashSet};
use std::sync::OnceLock;

use pgrx::pg_sys;
use pgrx::prelude::*;

use pg_ha_replication::protocol::codec::{EncodeError, PreImageMessage, Relay, Truncate};

use super::relation::Published;
use super::session::{Change, MESSAGE_PREFIX, Session, Transaction};
use super::skip::{self, Skipped};
use super::{cork, holdback, publication};
use crate::logical::catalog::messages::PRE_IMAGE_MESSAGE;
use crate::logical::catalog::messages::RELAY_MESSAGE;
use crate::logical::catalog::row_filter::{self, FilterResult};
use crate::node::peer::handshake::{MEMBERS_MESSAGE, reveal_members_message};
use crate::pg::inval::{self, Invalidated};
use crate::pg::origin::{self, Origin};
use crate::pg::{bgworker, compat, permissions, pinned_settings};
use preimage::PendingPreImages;
use tuple::write_row;

/// The address of the callback by which a context is known to have this plugin.
static STARTUP: OnceLock<usize> = OnceLock::new();

/// The state of a decoding context: the session, and what this file caches for it.
struct Plugin {
    session: Session,
    /// Reset after every change: detoasted values and the results of output functions.
    scratch: pg_sys::MemoryContext,
    relations: HashMap<pg_sys::Oid, Published>,
    /// The partitions in `relations` of each partitioned table, which are invalidated with it.
    below: HashMap<pg_sys::Oid, HashSet<pg_sys::Oid>>,
    datums: Vec<pg_sys::Datum>,
    nulls: Vec<bool>,
    pre_images: PendingPreImages,
    skipped_transactions: Skipped,
    /// Changes skipped since the last progress update.
    skipped: u32,
    /// The stream goes to a subscriber, to which a handshake would give the nodes' passwords.
    serves_node: bool,
}

#[pg_guard]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn _PG_output_plugin_init(callbacks: *mut pg_sys::OutputPluginCallbacks) {
    // SAFETY: the server passes a zeroed structure to fill.
    let callbacks = unsafe { &mut *callbacks };
    callbacks.startup_cb = Some(startup);
    STARTUP.get_or_init(|| callbacks.startup_cb.map_or(0, |it| it as usize));
    callbacks.begin_cb = Some(begin);
    callbacks.change_cb = Some(change);
    callbacks.truncate_cb = Some(truncate);
    callbacks.commit_cb = Some(commit);
    callbacks.message_cb = Some(message);
    callbacks.filter_by_origin_cb = Some(filter_by_origin);
    streaming::register(callbacks);
    two_phase::register(callbacks);
}

/// Whether this is the plugin of a decoding context.
///
/// # Safety
/// `ctx` is a live context with a plugin.
pub(super) unsafe fn serves(ctx: *mut pg_sys::LogicalDecodingContext) -> bool {
    // SAFETY: the caller's promise.
    let callback = unsafe { (*ctx).callbacks.startup_cb };
    callback.is_some_and(|it| STARTUP.get() == Some(&(it as usize)))
}

/// # Safety
/// `ctx` is a context whose startup callback has completed.
unsafe fn plugin<'a>(ctx: *mut pg_sys::LogicalDecodingContext) -> &'a mut Plugin {
    // SAFETY: set in `startup`; one callback runs at a time.
    unsafe { &mut *(*ctx).output_plugin_private.cast::<Plugin>() }
}

#[pg_guard]
unsafe extern "C-unwind" fn startup(
    ctx: *mut pg_sys::LogicalDecodingContext,
    options: *mut pg_sys::OutputPluginOptions,
    is_init: bool,
) {
    // SAFETY: the server's own structures, valid during the call; the plugin's memory is tied to the context's.
    unsafe {
        (*options).output_type = pg_sys::OutputPluginOutputType::OUTPUT_PLUGIN_BINARY_OUTPUT;
        if is_init {
            (*ctx).streaming = false;
            (*ctx).twophase = false;
            super::copy_guard::note_slot();
            return;
        }
        require_role_of_nodes();
        let serves_node = crate::pg::slot::streams_persistent();
        let pairs = option_pairs((*ctx).output_plugin_options);
        let session = match Session::start(&pairs, client_encoding_differs()) {
            Ok(session) => session,
            Err(error) => error.raise(),
        };
        if crate::pg::slot::streams_persistent() && !crate::guc::subscriber_is_delayed() {
            crate::shmem::lag::watch();
        }
        // The callbacks are always registered; the subscriber decides whether they are used.
        (*ctx).streaming &= session.streaming();
        two_phase::configure(ctx, session.two_phase());
        // Override the settings of the role, the database and the server.
        for (name, value) in pinned_settings::CANONICAL {
            bgworker::set(name, value);
        }
        // Decoding runs in a transaction of this process, which lasts as long as the subscriber takes.
        for name in compat::OTHER_TIMEOUTS {
            bgworker::set(name, c"0");
        }
        inval::register();
        let scratch = pg_sys::AllocSetContextCreateInternal(
            (*ctx).context,
            c"pg_ha output plugin".as_ptr(),
            pg_sys::ALLOCSET_DEFAULT_MINSIZE as usize,
            pg_sys::ALLOCSET_DEFAULT_INITSIZE as usize,
            pg_sys::ALLOCSET_DEFAULT_MAXSIZE as usize,
        );
        let plugin = Plugin {
            session,
            scratch,
            relations: HashMap::new(),
            below: HashMap::new(),
            datums: Vec::new(),
            nulls: Vec::new(),
            pre_images: PendingPreImages::default(),
            skipped_transactions: Skipped::start(),
            skipped: 0,
            serves_node,
        };
        (*ctx).output_plugin_private = pgrx::PgMemoryContexts::For((*ctx).context)
            .leak_and_drop_on_delete(plugin)
            .cast();
    }
}

/// A stream has the passwords in DDL, which the attribute `REPLICATION` alone does not show.
fn require_role_of_nodes() {
    if !is_role_of_nodes() {
        report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied for output plugin \"pg_ha\""
        )
        .detail("Only members of role \"ha_replication\" may read its changes.")
        .hint("Use another plugin, such as pgoutput. Grant that role only to the role of the nodes.")
        .raise();
    }
}

/// Whether the current role is a member of `ha_replication`. A walsender is in no transaction, and a function is in one.
fn is_role_of_nodes() -> bool {
    // SAFETY: reads this process's own state.
    let is_member = || permissions::inherits(unsafe { pg_sys::GetUserId() }, c"ha_replication");
    if bgworker::is_in_transaction() {
        return is_member();
    }
    // SAFETY: a variable of this process. The context is the decoding context's, which outlives the transaction.
    let context = unsafe { pg_sys::CurrentMemoryContext };
    let is_member = bgworker::in_transaction(is_member);
    // SAFETY: as above.
    unsafe { pg_sys::CurrentMemoryContext = context };
    is_member.unwrap_or(false)
}

#[pg_guard]
unsafe extern "C-unwind" fn begin(
    ctx: *mut pg_sys::LogicalDecodingContext,
    txn: *mut pg_sys::ReorderBufferTXN,
) {
    // SAFETY: a live context and transaction; origins are looked up under the historic snapshot that is set up here.
    unsafe {
        let plugin = plugin(ctx);
        skip::begin_replay(ctx, txn);
        send_buffered(ctx, plugin);
        plugin.session.resolve_origins(|origin| Origin(origin).name());
        plugin
            .session
            .begin(transaction(txn), |origin| Origin(origin).name());
    }
}

/// # Safety
/// `txn` is a transaction whose commit is being replayed, or which has been prepared.
unsafe fn transaction(txn: *mut pg_sys::ReorderBufferTXN) -> Transaction {
    // SAFETY: the reorder buffer has set these fields before it replays a commit or PREPARE.
    unsafe {
        Transaction {
            xid: (*txn).xid.into(),
            commit_lsn: (*txn).final_lsn,
            end_lsn: (*txn).end_lsn,
            commit_ts: compat::commit_time(txn),
            origin: origin::of_commit((*txn).origin_id),
            origin_lsn: (*txn).origin_lsn,
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn change(
    ctx: *mut pg_sys::LogicalDecodingContext,
    txn: *mut pg_sys::ReorderBufferTXN,
    relation: pg_sys::Relation,
    change: *mut pg_sys::ReorderBufferChange,
) {
    use pg_sys::ReorderBufferChangeType as Action;
    // SAFETY: a live context, an open relation, a change of it.
    unsafe {
        let kind = match (*change).action {
            Action::REORDER_BUFFER_CHANGE_INSERT => Change::Insert,
            Action::REORDER_BUFFER_CHANGE_UPDATE => Change::Update,
            _ => Change::Delete,
        };
        row_change(
            ctx,
            (*txn).xid.into(),
            relation,
            kind,
            compat::change_rows(change),
            Source::Record,
        );
    }
}

/// Where in the WAL a change was found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The server's own record of it.
    Record,
    /// A relay message.
    Message,
}

/// # Safety
/// In a callback of `ctx` for transaction `xid`; the relation is open, the rows are null or of it.
unsafe fn row_change(
    ctx: *mut pg_sys::LogicalDecodingContext,
    xid: u32,
    relation: pg_sys::Relation,
    kind: Change,
    (old, new): (pg_sys::HeapTuple, pg_sys::HeapTuple),
    source: Source,
) {
    // SAFETY: the caller's promise; memory is the plugin's own scratch context.
    unsafe {
        let plugin = plugin(ctx);
        let oid = (*relation).rd_id;
        if !plugin.session.wants_transaction()
            || kind == Change::Delete && plugin.pre_images.is_truncating(xid, oid.to_u32())
        {
            plugin.count_skipped(ctx);
            return;
        }
        plugin.remove_invalidated();
        let previous = pg_sys::MemoryContextSwitchTo(plugin.scratch);
        if !plugin.relations.contains_key(&oid) {
            let published = publication::describe(relation, &plugin.session);
            for above in &published.above {
                plugin.below.entry((*above).into()).or_default().insert(oid);
            }
            plugin.relations.insert(oid, published);
        }
        let Plugin {
            session,
            relations,
            datums,
            nulls,
            pre_images,
            ..
        } = plugin;
        let mut sent = false;
        let is_in_row_log =
            |table: &Published| table.has_row_log && kind != Change::Insert && source == Source::Record;
        if let Some(published) = relations.get_mut(&oid).filter(|table| !is_in_row_log(table)) {
            let desc = (*relation).rd_att;
            let pre_image = pre_images.take(xid, oid.to_u32(), kind);
            let kind = if !published.lets_through(kind, !old.is_null()) {
                published.warn_of_lost_identity(kind);
                None
            } else {
                filtered(published, kind, relation, old, new)
            };
            if let Some(kind) = kind {
                if let Some(pre_image) = pre_image {
                    let key_changes = !old.is_null() && !published.full;
                    preimage::write(
                        session,
                        published,
                        desc,
                        &pre_image,
                        kind == Change::Update && !key_changes,
                    );
                }
                encode_or_raise(session.start_change(kind, published, !old.is_null()));
                if !old.is_null() && kind != Change::Insert {
                    let none = core::ptr::null_mut();
                    write_row(
                        session,
                        published,
                        desc,
                        old,
                        none,
                        !published.full,
                        datums,
                        nulls,
                    );
                }
                if !new.is_null() && kind != Change::Delete {
                    if kind == Change::Update {
                        session.start_new_row(published);
                    }
                    // An update that became an insert must take unchanged TOAST values from its old row.
                    let complete = if kind == Change::Insert {
                        old
                    } else {
                        core::ptr::null_mut()
                    };
                    write_row(session, published, desc, new, complete, false, datums, nulls);
                }
                encode_or_raise(session.finish_change());
                sent = true;
            }
        }
        pg_sys::MemoryContextSwitchTo(previous);
        pg_sys::MemoryContextReset(plugin.scratch);
        if plugin.session.frame_is_full() {
            // Only a transaction's last frame has a position. But the first has the version vector as of the commit.
            if let Some(position) = plugin.session.commit_end() {
                holdback::await_standbys(position);
            }
            send(ctx, &mut plugin.session, false);
        }
        if sent {
            plugin.skipped = 0;
        } else {
            plugin.count_skipped(ctx);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn truncate(
    ctx: *mut pg_sys::LogicalDecodingContext,
    _txn: *mut pg_sys::ReorderBufferTXN,
    count: core::ffi::c_int,
    relations: *mut pg_sys::Relation,
    change: *mut pg_sys::ReorderBufferChange,
) {
    // SAFETY: a live context, `count` open relations, a truncate change.
    unsafe {
        let plugin = plugin(ctx);
        if plugin.session.wants_transaction() {
            let relations = core::slice::from_raw_parts(relations, count as usize);
            let truncation = (*change).data.truncate;
            let flag = |set: bool, flag: u8| if set { flag } else { 0 };
            let flags = flag(truncation.cascade, Truncate::CASCADE)
                | flag(truncation.restart_seqs, Truncate::RESTART_SEQS);
            truncated(plugin, relations, flags);
        }
    }
}

/// # Safety
/// While a transaction is decoded that is wanted; the relations are open.
unsafe fn truncated(plugin: &mut Plugin, relations: &[pg_sys::Relation], flags: u8) {
    // SAFETY: the caller's promise; memory is the plugin's own scratch context.
    unsafe {
        plugin.remove_invalidated();
        let previous = pg_sys::MemoryContextSwitchTo(plugin.scratch);
        let oids: HashSet<u32> = relations
            .iter()
            .map(|relation| (**relation).rd_id.to_u32())
            .collect();
        let mut published: Vec<Published> = relations
            .iter()
            .map(|relation| publication::describe_alone(*relation, &plugin.session))
            // Skip a partition that is truncated together with the ancestor under whose name it is sent.
            .filter(|known| !known.above.iter().any(|above| oids.contains(above)))
            .collect();
        encode_or_raise(plugin.session.truncate(published.iter_mut(), flags));
        pg_sys::MemoryContextSwitchTo(previous);
        pg_sys::MemoryContextReset(plugin.scratch);
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn commit(
    ctx: *mut pg_sys::LogicalDecodingContext,
    txn: *mut pg_sys::ReorderBufferTXN,
    _commit_lsn: pg_sys::XLogRecPtr,
) {
    // SAFETY: a live context in which a write is allowed; the entry of this walsender, if it is one.
    unsafe {
        let plugin = plugin(ctx);
        skip::end_replay();
        plugin.pre_images.reset((*txn).xid.into());
        let committed = encode_or_raise(plugin.session.commit());
        let synchronous = pg_sys::MyWalSnd
            .as_ref()
            .is_some_and(|sender| sender.sync_standby_priority > 0);
        let reported = encode_or_raise(plugin.session.report_synchronous(synchronous, (*txn).end_lsn));
        if committed || reported {
            pg_sys::OutputPluginUpdateProgress(ctx, !committed);
            if synchronous || holdback::is_congested() {
                cork::release();
            } else {
                cork::add_transaction(plugin.session.frame().len(), (*txn).end_lsn);
            }
            write_frame(ctx, &mut plugin.session, true);
        } else {
            pg_sys::OutputPluginUpdateProgress(ctx, true);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn message(
    ctx: *mut pg_sys::LogicalDecodingContext,
    txn: *mut pg_sys::ReorderBufferTXN,
    lsn: pg_sys::XLogRecPtr,
    transactional: bool,
    prefix: *const core::ffi::c_char,
    size: pg_sys::Size,
    content: *const core::ffi::c_char,
) {
    // SAFETY: a live context; the prefix is nul-terminated, the content has `size` bytes.
    unsafe {
        let plugin = plugin(ctx);
        if transactional && !plugin.session.wants_transaction() {
            return;
        }
        // A non-transactional message has a `txn` if its writer had an xid, but is still sent at once.
        if !transactional {
            send_buffered(ctx, plugin);
        }
        let content = if size == 0 {
            &[]
        } else {
            core::slice::from_raw_parts(content.cast::<u8>(), size)
        };
        let prefix = core::ffi::CStr::from_ptr(prefix);
        if prefix == PRE_IMAGE_MESSAGE {
            // An unreadable message was not written by the trigger.
            if transactional && let Ok(pre_image) = PreImageMessage::read(content) {
                plugin.pre_images.store((*txn).xid.into(), pre_image, false);
            }
            return;
        }
        if prefix == RELAY_MESSAGE {
            if transactional {
                relay::take(ctx, (*txn).xid.into(), content);
            }
            return;
        }
        let prefix = prefix.to_string_lossy();
        let has_passwords = plugin.serves_node && prefix == MEMBERS_MESSAGE;
        let revealed = has_passwords.then(|| reveal_members_message(content)).flatten();
        let content = revealed.as_deref().unwrap_or(content);
        if encode_or_raise(plugin.session.message(transactional, lsn, &prefix, content)) && !transactional {
            send(ctx, &mut plugin.session, true);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn filter_by_origin(ctx: *mut pg_sys::LogicalDecodingContext, origin: u16) -> bool {
    // SAFETY: the reader is positioned on the record that is being decoded.
    unsafe {
        if is_skipped(ctx) {
            return true;
        }
        let origin = match message_at((*ctx).reader) {
            Some((prefix, content)) if origin::is_signature(origin) => origin_of_message(prefix, content),
            // Forged; also what users' triggers write while changes of others are applied.
            Some((prefix, _)) if prefix.to_bytes().starts_with(MESSAGE_PREFIX.as_bytes()) => return true,
            _ => origin::of_commit(origin),
        };
        if origin == 0 {
            return false;
        }
        // Slots are made with a context that has no session yet.
        if (*ctx).output_plugin_private.is_null() {
            return true;
        }
        if !plugin(ctx).session.withholds(origin) {
            return false;
        }
        if let Some(position) = applied_origin_position((*ctx).reader) {
            plugin(ctx).session.record_applied(origin, position);
        }
        true
    }
}

/// Whether the reader's current record has rows of a transaction in `ha.skip_transactions`.
///
/// # Safety
/// In the callback that filters the record.
unsafe fn is_skipped(ctx: *mut pg_sys::LogicalDecodingContext) -> bool {
    // SAFETY: in that callback the context is valid, and its reader is on the record.
    unsafe {
        if (*ctx).output_plugin_private.is_null() || plugin(ctx).skipped_transactions.is_empty() {
            return false;
        }
        let header = (*(*(*ctx).reader).record).header;
        let has_rows = match message_at((*ctx).reader) {
            Some((prefix, _)) => prefix == RELAY_MESSAGE || prefix == PRE_IMAGE_MESSAGE,
            None => u32::from(header.xl_rmid) != RM_XACT_ID,
        };
        has_rows
            && plugin(ctx)
                .skipped_transactions
                .covers((*ctx).reorder, header.xl_xid.into())
    }
}

/// The origin of the changes that a signed message belongs to; 0: the local node.
fn origin_of_message(prefix: &CStr, content: &[u8]) -> u16 {
    Relay::origin(content)
        .filter(|_| prefix == RELAY_MESSAGE)
        .unwrap_or(0)
}

/// Prefix and content of the reader's current record, if it is a logical message.
///
/// # Safety
/// `reader` is positioned on a decoded record for as long as the result is used.
pub(super) unsafe fn message_at<'a>(reader: *mut pg_sys::XLogReaderState) -> Option<(&'a CStr, &'a [u8])> {
    // SAFETY: the caller's promise; behind its head a message has its prefix, which ends with a zero byte, then its content.
    unsafe {
        let record = (*reader).record;
        if record.is_null() || u32::from((*record).header.xl_rmid) != RM_LOGICALMSG_ID {
            return None;
        }
        let head = (*record).main_data.cast::<MessageHead>().read_unaligned();
        let prefix = (*record).main_data.add(size_of::<MessageHead>());
        let content = core::slice::from_raw_parts(prefix.add(head.prefix_size).cast(), head.message_size);
        Some((CStr::from_ptr(prefix), content))
    }
}

/// The origin's LSN and time in the reader's current record, if it is a commit record.
///
/// Begin and commit callbacks never fire for filtered transactions, so only here does the plugin see them in WAL order.
/// The stream's version vector depends on that.
///
/// # Safety
/// `reader` is positioned on a decoded record.
pub(super) unsafe fn applied_origin_position(reader: *mut pg_sys::XLogReaderState) -> Option<(u64, i64)> {
    // SAFETY: a decoded record lives until the next one is read; a commit record has the layout that
    // ParseCommitRecord expects.
    unsafe {
        let record = (*reader).record;
        if record.is_null() || u32::from((*record).header.xl_rmid) != RM_XACT_ID {
            return None;
        }
        let info = (*record).header.xl_info;
        let operation = u32::from(info) & pg_sys::XLOG_XACT_OPMASK;
        if operation != pg_sys::XLOG_XACT_COMMIT && operation != pg_sys::XLOG_XACT_COMMIT_PREPARED {
            return None;
        }
        let mut parsed = pg_sys::xl_xact_parsed_commit::default();
        pg_sys::ParseCommitRecord(info, (*record).main_data.cast(), &mut parsed);
        (parsed.origin_lsn != 0).then_some((parsed.origin_lsn, parsed.origin_timestamp))
    }
}

/// RM_XACT_ID of rmgrlist.h: its position in the list is part of the WAL format.
const RM_XACT_ID: u32 = 1;
/// RM_LOGICALMSG_ID of rmgrlist.h, the resource manager of logical messages.
pub(super) const RM_LOGICALMSG_ID: u32 = 21;

/// xl_logical_message, as far as its prefix.
#[repr(C)]
struct MessageHead {
    _database: pg_sys::Oid,
    _transactional: bool,
    prefix_size: usize,
    message_size: usize,
}

impl Plugin {
    /// Counts a skipped change. A long run of them must not let the subscriber time out.
    ///
    /// # Safety
    /// In a callback of `ctx` that may write.
    unsafe fn count_skipped(&mut self, ctx: *mut pg_sys::LogicalDecodingContext) {
        self.skipped += 1;
        if self.skipped >= 100 {
            self.skipped = 0;
            holdback::flush_corked();
            // SAFETY: the server allows a progress report in a callback that may write.
            unsafe { pg_sys::OutputPluginUpdateProgress(ctx, false) };
        }
    }

    /// Drops what the relation cache said has changed, so that it is described and announced again.
    fn remove_invalidated(&mut self) {
        match inval::take() {
            Invalidated::Nothing => {}
            Invalidated::All => {
                self.relations.clear();
                self.below.clear();
            }
            Invalidated::Relations(changed) => {
                for oid in changed {
                    self.relations.remove(&oid);
                    for partition in self.below.remove(&oid).unwrap_or_default() {
                        self.relations.remove(&partition);
                    }
                }
            }
        }
    }
}

/// Raises an error for a change that the codec cannot encode (a row beyond a gigabyte, more columns than PostgreSQL
/// allows). Ending the stream is better than omitting a change.
fn encode_or_raise<T>(result: Result<T, EncodeError>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => report!(
            ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "could not encode change for replication: {error}"
        )
        .raise(),
    }
}

/// Sends the frame that has been written.
///
/// # Safety
/// In a callback of `ctx` that may write.
unsafe fn send(ctx: *mut pg_sys::LogicalDecodingContext, session: &mut Session, last: bool) {
    cork::release();
    // SAFETY: the callback may write, so `ctx` has its output buffer.
    unsafe { write_frame(ctx, session, last) };
}

/// Like [`send`], but leaves the [`cork`] in place.
///
/// # Safety
/// As [`send`].
unsafe fn write_frame(ctx: *mut pg_sys::LogicalDecodingContext, session: &mut Session, last: bool) {
    let frame = session.frame();
    if frame.is_empty() {
        return;
    }
    // SAFETY: between PrepareWrite and Write the output buffer accepts bytes.
    unsafe {
        pg_sys::OutputPluginPrepareWrite(ctx, last);
        pg_sys::appendBinaryStringInfo((*ctx).out, frame.as_ptr().cast(), frame.len() as i32);
        pg_sys::OutputPluginWrite(ctx, last);
    }
    session.frame_sent();
}

/// Sends buffered messages (see [`Session::stream_abort`]), so that the next frame starts empty.
///
/// # Safety
/// As [`send`].
unsafe fn send_buffered(ctx: *mut pg_sys::LogicalDecodingContext, plugin: &mut Plugin) {
    if plugin.session.has_frame() {
        // SAFETY: the callback may write, so `ctx` has its output buffer.
        unsafe { send(ctx, &mut plugin.session, false) };
    }
}

/// Applies the table's row filter. Returns the kind of change to send, or None to skip it.
///
/// # Safety
/// The relation is open, `published` describes it, and the rows are null or of it.
unsafe fn filtered(
    published: &mut Published,
    kind: Change,
    relation: pg_sys::Relation,
    old: pg_sys::HeapTuple,
    new: pg_sys::HeapTuple,
) -> Option<Change> {
    let Some(filter) = &mut published.filter else {
        return Some(kind);
    };
    let action = match kind {
        Change::Insert => row_filter::Action::Insert,
        Change::Update => row_filter::Action::Update,
        Change::Delete => row_filter::Action::Delete,
    };
    // SAFETY: the rows have the descriptor of the filter's table.
    let (table, result) = unsafe {
        filter.revalidate(relation);
        (
            (*relation).rd_id,
            filter.evaluate(action, (*relation).rd_att, old, new),
        )
    };
    if let Some(error) = filter.take_error() {
        published.filter_reporter.report(table, error);
    }
    match result {
        FilterResult::Drop => None,
        FilterResult::Send => Some(kind),
        FilterResult::SendAsInsert => Some(Change::Insert),
        FilterResult::SendAsDelete => Some(Change::Delete),
    }
}

fn client_encoding_differs() -> bool {
    // SAFETY: reads two settings of this session.
    unsafe { pg_sys::pg_get_client_encoding() != pg_sys::GetDatabaseEncoding() }
}

/// The options of START_REPLICATION as text pairs.
///
/// # Safety
/// `list` is a list of DefElem.
unsafe fn option_pairs(list: *mut pg_sys::List) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    // SAFETY: the list's members are DefElem nodes whose values are strings or absent.
    unsafe {
        for index in 0..if list.is_null() { 0 } else { (*list).length } {
            let option = pg_sys::list_nth(list, index).cast::<pg_sys::DefElem>();
            let name = core::ffi::CStr::from_ptr((*option).defname)
                .to_string_lossy()
                .into_owned();
            let value = if (*option).arg.is_null() {
                String::new()
            } else {
                crate::pg::datum::identifier(pg_sys::defGetString(option))
            };
            pairs.push((name, value));
        }
    }
    pairs
}
