//! The replay of `CREATE TABLESPACE` at another location. PostgreSQL takes the one in the record, where the server that has
//! written it may still run.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use pgrx::pg_sys::{self, XLogReaderState};

type Redo = unsafe extern "C-unwind" fn(*mut XLogReaderState);

/// The server's own function, and the directory of the tablespaces.
static RELOCATION: OnceLock<(Redo, PathBuf)> = OnceLock::new();

/// Makes this server create each tablespace in a subdirectory of `directory`. For the postmaster, whose children inherit that.
pub(crate) fn relocate(directory: PathBuf) {
    // SAFETY: the table is writable, has an entry for each built-in resource manager, and no other process exists yet.
    unsafe {
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        let entry = table.add(pg_sys::RmgrIds::RM_TBLSPC_ID as usize);
        if let Some(original) = (*entry).rm_redo {
            RELOCATION.get_or_init(|| (original, directory));
            (*entry).rm_redo = Some(redo);
        }
    }
}

/// The data of a record that creates the tablespace below `directory`: its OID, and its path with a zero byte.
fn relocated(directory: &Path, oid: u32) -> &'static mut [u32] {
    // A tablespace that was created during the backup may have come with it.
    let restored = std::fs::read_link(format!("pg_tblspc/{oid}"));
    let location = restored.unwrap_or_else(|_| directory.join(oid.to_string()));
    let _the_server_reports_it = std::fs::create_dir_all(&location);
    let mut path = location.as_os_str().as_bytes().to_vec();
    path.resize((path.len() + 1).next_multiple_of(4), 0);
    let words = path.as_chunks().0.iter().copied().map(u32::from_ne_bytes);
    Vec::from_iter([oid].into_iter().chain(words)).leak()
}

/// Has no destructors, since an ERROR of the original jumps over it.
unsafe extern "C-unwind" fn redo(reader: *mut XLogReaderState) {
    let Some((original, directory)) = RELOCATION.get() else {
        return;
    };
    // SAFETY: the server's own argument, whose record is decoded. That of a new tablespace is an `xl_tblspc_create_rec`, with
    // an empty path for one within the data directory. The server frees the record as a whole, and not by this pointer.
    unsafe {
        let record = (*reader).record;
        if u32::from((*record).header.xl_info) & !pg_sys::XLR_INFO_MASK == pg_sys::XLOG_TBLSPC_CREATE {
            let created = (*record).main_data.cast::<pg_sys::xl_tblspc_create_rec>();
            if *(*created).ts_path.as_ptr() != 0 {
                let data = relocated(directory, (*created).ts_id.to_u32());
                (*record).main_data_len = size_of_val(data) as u32;
                (*record).main_data = data.as_mut_ptr().cast();
            }
        }
        original(reader);
    }
}
