//! Reaches the functions of the C library that this crate replaces.

/// Calls the C library's own function of a name. Must stand in an unsafe block.
macro_rules! call_original {
    ($name:literal: fn($($parameter:ty),*) -> $result:ty, $($argument:expr),*) => {{
        static ADDRESS: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
        let address = $crate::original::find(&ADDRESS, $name);
        let function = std::mem::transmute::<usize, unsafe extern "C" fn($($parameter),*) -> $result>(address);
        function($($argument),*)
    }};
}
pub(crate) use call_original;

use std::ffi::{CStr, c_int, c_long};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Returns the address of a function. A lock could wait, and so would call this crate again.
pub(crate) fn find(cache: &AtomicUsize, name: &CStr) -> usize {
    if cache.load(Ordering::Relaxed) == 0 {
        // SAFETY: the name ends with a zero byte.
        let address = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) };
        cache.store(address as usize, Ordering::Relaxed);
    }
    cache.load(Ordering::Relaxed)
}

/// Makes a system call.
///
/// # Safety
/// The arguments must be valid for the call.
pub(crate) unsafe fn system_call(number: c_long, arguments: [usize; 6]) -> c_long {
    let [a, b, c, d, e, f] = arguments;
    // SAFETY: Linux passes the integer arguments of a variadic function like fixed ones.
    unsafe {
        call_original!(c"syscall": fn(c_long, usize, usize, usize, usize, usize, usize) -> c_long, number, a, b, c, d, e, f)
    }
}

/// Sets `errno`, and returns the result of a failed call.
pub(crate) fn fail(errno: c_int) -> c_int {
    // SAFETY: each thread has an `errno` of its own.
    unsafe { *libc::__errno_location() = errno };
    -1
}

pub(crate) fn last_errno() -> c_int {
    std::io::Error::last_os_error().raw_os_error().unwrap_or(0)
}
