//! The settings (GUCs) of the extension, one file for each subject. [`declaration`] has their form. Other code calls the
//! readers, never the statics.

#[macro_use]
mod declaration;

mod backup;
pub(crate) mod client_version;
mod compare;
mod conflict;
mod consistency;
mod ddl;
mod group;
mod lag;
mod node;
mod quarantine;
mod router;
mod shard;
mod stream;
mod subscription;

use std::ffi::CString;
use std::time::Duration;

use pgrx::guc::GucSetting;

pub(crate) use backup::*;
pub(crate) use compare::*;
pub(crate) use conflict::*;
pub(crate) use consistency::*;
pub(crate) use ddl::*;
pub(crate) use group::*;
pub(crate) use lag::*;
pub(crate) use node::*;
pub(crate) use quarantine::*;
pub(crate) use router::*;
pub(crate) use shard::*;
pub(crate) use stream::*;
pub(crate) use subscription::*;

/// Defines all settings. Called while the server preloads the library.
pub(crate) fn register() {
    backup::define();
    client_version::define();
    compare::define();
    compare::define_with_hooks();
    conflict::define();
    conflict::define_with_hooks();
    consistency::define();
    consistency::define_with_hooks();
    ddl::define();
    group::define();
    lag::define();
    node::define();
    quarantine::define();
    router::define();
    shard::define();
    stream::define();
    stream::define_with_hooks();
    subscription::define();
}

fn text(setting: &GucSetting<Option<CString>>) -> Option<String> {
    let value = pg_ha_model::raw_text::decode(setting.get()?.to_bytes().trim_ascii());
    (!value.is_empty()).then_some(value)
}

fn milliseconds(setting: &GucSetting<i32>) -> Duration {
    Duration::from_millis(u64::from(setting.get().unsigned_abs()))
}
