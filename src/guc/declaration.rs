//! The declaration of a setting: its variable, its definition and its reader in one place.

use std::ffi::CString;
use std::time::Duration;

use pgrx::guc::{GucFlags, GucSetting, GucValue};

use crate::pg::config;

/// Declares settings, and the function `define` that registers them.
///
/// ```text
/// VARIABLE: kind = default, c"name", context | flag,
///     c"Short description.",
///     c"Long description."
///     => reader: type;
/// ```
///
/// The kind is `bool`, `int(min, max)`, `text` or `enum(Type)`. The reader is optional, and its type is a [`Reading`].
macro_rules! settings {
    ($(
        $variable:ident: $kind:tt $(($($detail:tt)*))? = $default:expr, $name:literal, $context:ident $(| $flag:ident)?,
            $short:literal, $long:literal $(=> $reader:ident: $result:ty)?;
    )*) => {
        $(
            static $variable: pgrx::guc::GucSetting<settings!(@type $kind $($($detail)*)?)> =
                pgrx::guc::GucSetting::<settings!(@type $kind $($($detail)*)?)>::new($default);
            settings!(@reader $variable, settings!(@flags $($flag)?) $(, $reader, $result)?);
        )*

        pub(super) fn define() {
            $(settings!(
                @define $kind [$($($detail)*)?] ($name, $short, $long, &$variable)
                (pgrx::guc::GucContext::$context, settings!(@flags $($flag)?))
            );)*
        }
    };
    (@type bool) => { bool };
    (@type int $($limits:tt)*) => { i32 };
    (@type text) => { Option<std::ffi::CString> };
    (@type enum $type:ty) => { $type };
    (@flags) => { pgrx::guc::GucFlags::default() };
    (@flags $flag:ident) => { pgrx::guc::GucFlags::$flag };
    (@reader $variable:ident, $flags:expr) => {};
    (@reader $variable:ident, $flags:expr, $reader:ident, $result:ty) => {
        #[inline]
        pub(crate) fn $reader() -> $result {
            $crate::guc::declaration::Reading::of(&$variable, $flags)
        }
    };
    (@define bool [] ($($head:tt)*) ($($tail:tt)*)) => {
        pgrx::guc::GucRegistry::define_bool_guc($($head)*, $($tail)*)
    };
    (@define int [$($limits:tt)*] ($($head:tt)*) ($($tail:tt)*)) => {
        pgrx::guc::GucRegistry::define_int_guc($($head)*, $($limits)*, $($tail)*)
    };
    (@define text [] ($($head:tt)*) ($($tail:tt)*)) => {
        pgrx::guc::GucRegistry::define_string_guc($($head)*, $($tail)*)
    };
    (@define enum [$type:ty] ($($head:tt)*) ($($tail:tt)*)) => {
        pgrx::guc::GucRegistry::define_enum_guc($($head)*, $($tail)*)
    };
}

/// What a reader can return for a setting of type `T`. `flags` has the setting's unit.
pub(crate) trait Reading<T: GucValue> {
    fn of(setting: &GucSetting<T>, flags: GucFlags) -> Self;
}

impl<T: GucValue + Copy> Reading<T> for T {
    #[inline(always)]
    fn of(setting: &GucSetting<T>, _: GucFlags) -> T {
        config::value(setting)
    }
}

/// None if it is empty.
impl Reading<Option<CString>> for Option<String> {
    fn of(setting: &GucSetting<Option<CString>>, _: GucFlags) -> Option<String> {
        super::text(setting)
    }
}

impl Reading<i32> for i64 {
    fn of(setting: &GucSetting<i32>, _: GucFlags) -> i64 {
        config::value(setting).into()
    }
}

impl Reading<i32> for u32 {
    fn of(setting: &GucSetting<i32>, _: GucFlags) -> u32 {
        config::value(setting).unsigned_abs()
    }
}

/// Bytes, milliseconds or a count.
impl Reading<i32> for u64 {
    #[inline]
    fn of(setting: &GucSetting<i32>, flags: GucFlags) -> u64 {
        let units = [
            (GucFlags::UNIT_KB, 1 << 10),
            (GucFlags::UNIT_MB, 1 << 20),
            (GucFlags::UNIT_S, 1000),
            (GucFlags::UNIT_MIN, 60_000),
        ];
        let unit = units.into_iter().find(|(unit, _)| unit.bits() == flags.bits());
        u64::from(config::value(setting).unsigned_abs()) * unit.map_or(1, |(_, factor)| factor)
    }
}

impl Reading<i32> for usize {
    fn of(setting: &GucSetting<i32>, flags: GucFlags) -> usize {
        u64::of(setting, flags) as usize
    }
}

impl Reading<i32> for Duration {
    #[inline]
    fn of(setting: &GucSetting<i32>, flags: GucFlags) -> Duration {
        Duration::from_millis(u64::of(setting, flags))
    }
}

/// None for 0.
impl Reading<i32> for Option<Duration> {
    #[inline]
    fn of(setting: &GucSetting<i32>, flags: GucFlags) -> Option<Duration> {
        (config::value(setting) != 0).then(|| Duration::of(setting, flags))
    }
}
