//! `Debug` for services and other handles, whose fields are large or secret.

/// Implements `Debug` so that only the name of the type is shown.
#[macro_export]
macro_rules! opaque_debug {
    ($type:ty) => {
        impl ::std::fmt::Debug for $type {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.debug_struct(stringify!($type)).finish_non_exhaustive()
            }
        }
    };
}
